//! `kvctl member list`: prints each member's role and replication progress.

use std::io::{self, Write};

use anyhow::Result;
use kv_client::Client;
use kv_client::internal::escape::printable;
use kv_client::protocol::{MemberStatus, NodeStatus};
use serde_json::{Value, json};

use crate::diagnosis;
use crate::exit::Kind;
use crate::format::{self, Format};
use crate::options::Global;
use crate::output;

const HEADER: [&str; 9] = ["NAME", "ID", "ROLE", "CLIENT", "PEER", "MATCH", "LAG", "HEARD", "VERSION"];

/// Prints the leader's member list. Without a leader, uses the node with the highest term.
pub(crate) async fn list(client: &Client, global: &Global) -> Result<u8> {
    let statuses = diagnosis::fetch_statuses(client, global).await;
    diagnosis::check_auth(&statuses)?;
    let remedy = diagnosis::remedy(&statuses);
    let leader = diagnosis::find_leader(&statuses);
    let Some(mut status) = leader.or(diagnosis::most_up_to_date(&statuses)).cloned() else {
        say!("error: no reachable node has the member list\nhint: {remedy}");
        return Ok(Kind::Unavailable.into());
    };
    status.members.sort_by(|a, b| (&a.name, &a.node_id).cmp(&(&b.name, &b.node_id)));
    let mut out = io::stdout().lock();
    match global.output {
        Some(Format::Json) => output::json(&mut out, &to_json(&status))?,
        _ => {
            writeln!(
                out,
                "{}",
                format::table(HEADER, status.members.iter().map(|member| cells(&status, member)))
            )?;
            writeln!(
                out,
                "cluster version {}, term {}, according to {}",
                status.cluster_version,
                status.term,
                printable(&status.name)
            )?;
        }
    }
    for member in status.members.iter().filter(|member| member.lost_acknowledged) {
        say!(
            "ALARM: {} has lost entries that it had acknowledged: its disk lost synced data, or its data directory is an old \
             copy. The leader will resend the entries; check the disk",
            printable(&member.name)
        );
    }
    if leader.is_some() {
        return Ok(0);
    }
    say!(
        "error: no leader: the member list from {} may be outdated\nhint: {remedy}",
        printable(&status.name)
    );
    Ok(Kind::Unavailable.into())
}

fn to_json(status: &NodeStatus) -> Value {
    json!({
        "cluster_id": status.cluster_id,
        "cluster_version": status.cluster_version,
        "term": status.term,
        "leader_id": status.leader_id,
        "told_by": status.node_id,
        "commit_index": status.log.commit_index,
        "members": status.members,
    })
}

fn cells(status: &NodeStatus, member: &MemberStatus) -> [String; 9] {
    let is_leader = status.leader_id.as_ref() == Some(&member.node_id);
    let or_dash = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    let heard = member.silent_ms.filter(|_| member.has_answered);
    let heard = heard.map_or_else(|| "-".to_owned(), |silent| format!("{silent} ms ago"));
    [
        member.name.clone(),
        member.node_id.clone(),
        if is_leader { "LEADER".to_owned() } else { member.role.to_string() },
        member.client_address.clone(),
        member.peer_address.clone(),
        or_dash(member.match_index),
        or_dash(member.lag),
        heard,
        member.newest_version.to_string(),
    ]
}
