//! Evaluates one comparison round: groups the members by the digest they returned, and decides whether they diverged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_service_node::outvoting::{Ballot, Verdict, judge};
use raft_core::configuration::Configuration;
use raft_core::types::{LogIndex, NodeId};
use serde::{Serialize, Serializer};

use crate::fingerprint::Fingerprint;
use crate::protocol::{Difference, DigestRequest};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct DigestResponse {
    /// The member's applied index. A digest is present only if this is the requested index.
    pub(super) applied: LogIndex,
    pub(super) fingerprint: Option<Fingerprint>,
    pub(super) took: Duration,
    /// Whether the member has passed its replay check, which verifies at startup that replaying the log reproduces the
    /// last agreed digest, and is not outvoted.
    pub(super) is_trusted: bool,
}

/// The order of the fields is part of the protocol.
impl Serialize for DigestResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let digest = self.fingerprint.map(|fingerprint| fingerprint.digest);
        let byte_order = self.fingerprint.and_then(|fingerprint| fingerprint.byte_order);
        (self.applied, digest, self.took, byte_order, self.is_trusted).serialize(serializer)
    }
}

impl DigestResponse {
    pub(super) fn decode(head: &[u8]) -> Option<Self> {
        let (applied, digest, took, byte_order, is_trusted) =
            postcard::from_bytes::<(_, Option<u64>, _, _, _)>(head).ok()?;
        Some(Self {
            applied,
            fingerprint: digest.map(|digest| Fingerprint { digest, byte_order }),
            took,
            is_trusted,
        })
    }
}

pub(crate) struct Round {
    pub(super) request: DigestRequest,
    pub(super) members: Arc<Configuration>,
    pub(super) responses: BTreeMap<NodeId, DigestResponse>,
}

impl Round {
    pub(super) fn responders(&self) -> impl Iterator<Item = NodeId> {
        self.responses.keys().copied()
    }

    pub(crate) fn slowest(&self) -> Duration {
        self.responses.values().map(|response| response.took).max().unwrap_or_default()
    }

    pub(crate) fn has_digest_of(&self, id: NodeId) -> bool {
        self.fingerprint(id).is_some()
    }

    fn fingerprint(&self, id: NodeId) -> Option<Fingerprint> {
        self.responses.get(&id)?.fingerprint
    }

    /// Whether the member has responded at the requested index. A response without a digest counts.
    pub(super) fn has_responded(&self, id: NodeId) -> bool {
        self.responses.get(&id).is_some_and(|response| response.applied == self.request.at)
    }

    pub(crate) fn missing(&self) -> Vec<String> {
        let missing = self.members.members().iter().filter(|member| !self.has_responded(member.id));
        missing.map(|member| member.name.clone()).collect()
    }

    /// Groups member names by state, largest group first.
    fn groups(&self) -> Vec<Vec<String>> {
        let mut by_state = Vec::<(Fingerprint, Vec<String>)>::new();
        for member in self.members.members() {
            let Some(fingerprint) = self.fingerprint(member.id) else { continue };
            match by_state.iter_mut().find(|(first, _)| !first.differs_from(fingerprint)) {
                Some((_, names)) => names.push(member.name.clone()),
                None => by_state.push((fingerprint, vec![member.name.clone()])),
            }
        }
        let mut groups: Vec<_> = by_state.into_iter().map(|(_, names)| names).collect();
        groups.iter_mut().for_each(|names| names.sort());
        groups.sort_by(|one, other| other.len().cmp(&one.len()).then_with(|| one.cmp(other)));
        groups
    }

    pub(crate) fn difference(&self) -> Option<Difference> {
        let groups = self.groups();
        (groups.len() > 1).then_some(Difference { index: self.request.at, groups })
    }

    /// Returns `Some(None)` if all members agree, and `Some(Some(_))` if they diverged. Returns `None` if the round is
    /// inconclusive: no digests differ, but some member did not return one.
    pub(super) fn verdict(&self) -> Option<Option<Difference>> {
        let difference = self.difference();
        let is_complete = self.members.members().iter().all(|member| self.has_digest_of(member.id));
        (difference.is_some() || is_complete).then_some(difference)
    }

    pub(super) fn has_byte_order_mismatch(&self) -> bool {
        let all = || self.responses.values().filter_map(|response| response.fingerprint);
        all().any(|one| all().any(|other| one.differs_only_in_byte_order(other)))
    }

    /// Whether a majority of members returned a digest and passed their replay check.
    pub(super) fn is_trusted(&self) -> bool {
        self.members.quorum().agrees(|id| self.has_digest_of(id) && self.responses[&id].is_trusted)
    }

    /// Whether a trusted majority has another state than this member. Returns `None` if the round proves neither that, nor
    /// the opposite.
    pub(super) fn outvotes(&self, member: NodeId) -> Option<bool> {
        let mut ballots = BTreeMap::new();
        for (id, response) in &self.responses {
            if let Some(state) = response.fingerprint {
                ballots.insert(*id, Ballot { state, is_trusted: response.is_trusted });
            }
        }
        let verdict = judge(member, &self.members, &ballots, |one, other| !one.differs_from(other))?;
        Some(verdict != Verdict::Confirmed)
    }

    /// The agreed fingerprint, if a majority returned a digest and all digests match.
    pub(crate) fn agreed(&self) -> Option<Fingerprint> {
        let is_agreed =
            self.difference().is_none() && self.members.quorum().agrees(|id| self.has_digest_of(id));
        let responses = self.responses.values().filter_map(|response| response.fingerprint);
        responses.max_by_key(|fingerprint| fingerprint.byte_order.is_some()).filter(|_| is_agreed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_a_response_is_stable() {
        let fingerprint =
            Fingerprint::compute(Box::new(|| Fingerprint::default_digest(&b"19".to_vec()))).unwrap();
        let response = DigestResponse {
            applied: LogIndex(7),
            fingerprint: Some(fingerprint),
            took: Duration::ZERO,
            is_trusted: true,
        };
        let fields = (LogIndex(7), Some(fingerprint.digest), Duration::ZERO, fingerprint.byte_order, true);
        let bytes = postcard::to_vec(&response).unwrap();
        assert_eq!(postcard::from_bytes_exact(&bytes), Ok(fields));
        assert_eq!(DigestResponse::decode(&bytes), Some(response));
    }
}
