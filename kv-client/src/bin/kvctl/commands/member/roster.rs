//! Fetches the list of members from the leader.

use std::time::Duration;

use anyhow::Result;
use kv_client::Client;
use kv_client::protocol::{MemberRole, MemberStatus, NodeStatus, WishedMember, WishedRole};
use tokio::time::{Instant, sleep};

use crate::diagnosis;
use crate::exit::{NoLeader, NoSuchMember};
use crate::options::Global;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The members of the cluster, as reported by the leader.
#[derive(Debug)]
pub(crate) struct Roster {
    /// The status of the leader.
    pub(crate) leader: NodeStatus,
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a node id (expected 16 hex digits, not all 0)")]
pub(crate) struct InvalidNodeId(String);

impl Roster {
    /// Polls all nodes until a working leader is found.
    pub(crate) async fn fetch(client: &Client, global: &Global) -> Result<Self> {
        let deadline = Instant::now() + global.timeout;
        loop {
            let statuses = diagnosis::fetch_statuses(client, global).await;
            diagnosis::check_auth(&statuses)?;
            if let Some(leader) = diagnosis::find_leader(&statuses) {
                return Ok(Self { leader: leader.clone() });
            }
            if Instant::now() + POLL_INTERVAL >= deadline {
                return Err(NoLeader { within: global.timeout }.into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) fn member(&self, name_or_id: &str) -> Result<&MemberStatus, NoSuchMember> {
        self.by_id(name_or_id).or_else(|| self.by_name(name_or_id)).ok_or_else(|| NoSuchMember {
            wanted: name_or_id.to_owned(),
            members: self
                .leader
                .members
                .iter()
                .map(|member| format!("{} ({})", member.name, member.node_id))
                .collect(),
        })
    }

    pub(crate) fn by_id(&self, id: &str) -> Option<&MemberStatus> {
        self.leader.members.iter().find(|member| member.node_id == id)
    }

    /// Returns the member with this name. During a replacement, two members can have the same name. The
    /// method then returns the member that is not being removed.
    pub(crate) fn by_name(&self, name: &str) -> Option<&MemberStatus> {
        let matching = self.leader.members.iter().filter(|member| member.name == name);
        matching.min_by_key(|member| is_leaving(member))
    }
}

/// Whether the membership change in progress removes this member.
pub(crate) const fn is_leaving(member: &MemberStatus) -> bool {
    matches!(member.role, MemberRole::Outgoing | MemberRole::Leaving)
}

/// Builds a request that changes a member's role and keeps its other properties.
pub(crate) fn with_role(member: &MemberStatus, role: WishedRole) -> Result<WishedMember, InvalidNodeId> {
    Ok(WishedMember {
        id: parse_id(&member.node_id)?,
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
        newest_version: member.newest_version,
        role,
    })
}

/// Parses a node id of 16 hex digits.
pub(crate) fn parse_id(text: &str) -> Result<u64, InvalidNodeId> {
    let is_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let id = if is_hex { u64::from_str_radix(text, 16).unwrap_or(0) } else { 0 };
    if id == 0 { Err(InvalidNodeId(text.to_owned())) } else { Ok(id) }
}
