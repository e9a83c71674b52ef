//! Detects states that differ only in the ids of the nodes. Such states behave identically, so the search
//! continues from only one of them.
//!
//! A renaming is a permutation of the ids of the initial voters. The search fingerprints a state under every
//! renaming, and uses the smallest result. Renamed states behave identically, because [`Raft`](crate::Raft)
//! treats all peers alike. `Raft` uses the order of the ids only to iterate over the peers.

use crate::fingerprint::IdMapping;
use crate::options::Options;
use crate::raft::Raft;
use crate::snapshot::SnapshotMeta;
use crate::storage::Recovered;
use crate::time::Time;
use crate::types::NodeId;

/// New ids for the nodes, used only to compute fingerprints.
pub(super) struct Renaming {
    /// Maps old node ids to new ones. The first element is unused, because no node has id 0.
    ids: Vec<u64>,
    /// `(restart count, first read request id)` for each start of each node. Every node numbers its read requests from
    /// a different first id, so raw ids would break the symmetry. Fingerprints therefore encode a request id as the
    /// restart count and an offset from that first id.
    first_requests: Vec<(u64, u64)>,
}

impl IdMapping for Renaming {
    fn node(&self, id: NodeId) -> u64 {
        let position = usize::try_from(id.get()).expect("nodes are numbered from 1");
        self.ids[position]
    }

    fn request(&self, request: u64) -> u64 {
        let normalize = |(incarnation, first): &(u64, u64)| {
            let offset = request.wrapping_sub(*first);
            (offset < 1 << 20).then_some((incarnation << 20) | offset)
        };
        self.first_requests.iter().find_map(normalize).unwrap_or(request)
    }
}

/// All permutations of the ids `1..=voters`. The remaining ids up to `nodes` do not change. The first
/// permutation is the identity.
pub(super) fn renamings(voters: u64, nodes: u64, incarnations: u64) -> Vec<Renaming> {
    let mut permutations = vec![vec![]];
    for id in 1..=voters {
        permutations = permutations.iter().flat_map(|permutation| insertions(permutation, id)).collect();
    }
    permutations.sort_unstable();
    let first_requests = first_requests(nodes, incarnations);
    let renaming = |permutation: Vec<u64>| Renaming {
        ids: [0].into_iter().chain(permutation).chain(voters + 1..=nodes).collect(),
        first_requests: first_requests.clone(),
    };
    permutations.into_iter().map(renaming).collect()
}

fn insertions(permutation: &[u64], id: u64) -> impl Iterator<Item = Vec<u64>> {
    (0..=permutation.len())
        .map(move |position| [&permutation[..position], &[id], &permutation[position..]].concat())
}

fn first_requests(nodes: u64, incarnations: u64) -> Vec<(u64, u64)> {
    let first_request = |id: u64, incarnation: u64| {
        let id = NodeId::new(id).expect("nodes are numbered from 1");
        let (options, recovered) = (Options::default(), Recovered::default());
        let raft = Raft::new(id, options, incarnation, Time::ZERO, recovered, SnapshotMeta::NONE);
        (incarnation, raft.expect("a node starts on an empty disk").next_request())
    };
    (0..incarnations)
        .flat_map(|incarnation| (1..=nodes).map(move |id| first_request(id, incarnation)))
        .collect()
}
