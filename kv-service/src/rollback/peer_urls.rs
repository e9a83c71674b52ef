//! Finds the peer URLs for the members of the new etcd cluster. kvd follows a member that moves without `etcdctl member
//! update`, but etcd dials only the URLs that it is given.

use std::path::Path;

use anyhow::{Result, bail};
use raft_core::configuration::{self, Configuration, MemberRole};
use raft_net::KnownAddresses;

use super::position::{Log, Member};
use crate::config::{RollbackConfig, Url};
use crate::membership::roster::{Details, peer_addresses};
use crate::node::data_dir::{SideFiles, SmallFile};

pub(super) struct PeerUrls<'a> {
    /// Where this node last reached the other members.
    places: KnownAddresses,
    in_etcd: Vec<Url>,
    in_flags: &'a [Url],
    pub(super) warnings: Vec<String>,
}

impl<'a> PeerUrls<'a> {
    pub(super) fn new(dir: &Path, etcd: Option<&Log>, settings: &'a RollbackConfig) -> Self {
        let etcd_urls = etcd.iter().flat_map(|log| &log.members).flat_map(|member| &member.peer_urls);
        Self {
            places: SideFiles::unlocked(dir).load(SmallFile::Addresses).unwrap_or_default(),
            in_etcd: etcd_urls.filter_map(|url| url.parse().ok()).collect(),
            in_flags: &settings.peer_urls,
            warnings: Vec::new(),
        }
    }

    pub(super) fn members(&mut self, configuration: &Configuration) -> Result<Vec<Member>> {
        let mut members = Vec::new();
        // A restored snapshot's configuration contains a member with no address; skip it.
        for member in configuration.members().iter().filter(|member| !member.peer_address.is_empty()) {
            members.push(Member {
                id: member.id.get(),
                name: member.name.clone(),
                peer_urls: self.urls_at(&member.peer_address, configuration, member)?,
                moved_to: self.moved_to(configuration, member)?,
                is_voter: member.role.is_incoming_voter(),
                was_voter: matches!(
                    member.role,
                    MemberRole::Voter | MemberRole::Outgoing | MemberRole::Demoting
                ),
            });
        }
        Ok(members)
    }

    fn moved_to(
        &mut self,
        configuration: &Configuration,
        member: &configuration::Member,
    ) -> Result<Option<String>> {
        let recorded = &member.peer_address;
        let is_recorded =
            |address: &str| peer_addresses(configuration, member.id).iter().any(|known| known == address);
        let Some(reached) = self.places.moved_address(member.id).filter(|address| !is_recorded(address))
        else {
            return Ok(None);
        };
        if !self.places.expects_move(member.id) {
            return Ok(self.urls_at(reached, configuration, member)?.into_iter().next());
        }
        // Only the operator knows whether the member will still move, or the update was a mistake.
        let listed = find(self.in_flags, reached).filter(|_| find(self.in_flags, recorded).is_none());
        self.warnings.push(format!(
            "warning: {} last served at {reached}, but was updated to {recorded}. etcd will dial {}. If that is \
             wrong, export again on all members, with the right URL in --initial-cluster.",
            member.name,
            if listed.is_some() { reached } else { recorded }
        ));
        Ok(listed.map(Url::to_string))
    }

    fn urls_at(
        &self,
        address: &str,
        configuration: &Configuration,
        member: &configuration::Member,
    ) -> Result<Vec<String>> {
        let port = Details::for_member(configuration, member.id).peer;
        if let Some(urls) = port.urls_at(address) {
            return Ok(urls.to_vec());
        }
        // A node that has only just started for the first time may not have recorded its URLs yet.
        let listed = |address| find(&self.in_etcd, address).or(find(self.in_flags, address));
        let listed = listed(address).or(listed(&member.peer_address));
        let name = &member.name;
        match port.is_encrypted().or(listed.map(Url::is_encrypted)) {
            Some(true) => Ok(vec![format!("https://{address}")]),
            Some(false) => Ok(vec![format!("http://{address}")]),
            None if !member.role.is_incoming_voter() => Ok(Vec::new()),
            None => bail!(
                "the data does not record whether {name} uses TLS: list {name}=http://{address} or \
                 {name}=https://{address} in --initial-cluster"
            ),
        }
    }
}

fn find<'a>(urls: &'a [Url], address: &str) -> Option<&'a Url> {
    urls.iter().find(|url| url.address().reachable().as_str() == address)
}
