//! `kvctl member list`: prints each member's role and replication progress.

use std::io::{self, Write};

use anyhow::Result;
use kv_client::Client;
use kv_client::escape::printable;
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
    let asked = diagnosis::ask_all(client, global).await;
    diagnosis::check_login(&asked)?;
    let remedy = diagnosis::remedy(&asked);
    let leading = diagnosis::leading(&asked);
    let Some(mut best) = leading.or(diagnosis::newest(&asked)).cloned() else {
        eprintln!("error: no reachable node has the member list\nhint: {remedy}");
        return Ok(Kind::Unavailable.into());
    };
    best.members.sort_by(|a, b| (&a.name, &a.node_id).cmp(&(&b.name, &b.node_id)));
    let mut out = io::stdout().lock();
    match global.output {
        Some(Format::Json) => output::json(&mut out, &document(&best))?,
        _ => {
            writeln!(
                out,
                "{}",
                format::table(HEADER, best.members.iter().map(|member| cells(&best, member)))
            )?;
            writeln!(
                out,
                "cluster version {}, term {}, according to {}",
                best.cluster_version,
                best.term,
                printable(&best.name)
            )?;
        }
    }
    for member in best.members.iter().filter(|member| member.lost_acknowledged) {
        eprintln!(
            "ALARM: {} has lost entries that it had acknowledged: its disk lost synced data, or its data directory is an old \
             copy. The leader will resend the entries; check the disk",
            printable(&member.name)
        );
    }
    if leading.is_some() {
        return Ok(0);
    }
    eprintln!(
        "error: no leader: the member list from {} may be outdated\nhint: {remedy}",
        printable(&best.name)
    );
    Ok(Kind::Unavailable.into())
}

fn document(best: &NodeStatus) -> Value {
    json!({
        "cluster_id": best.cluster_id,
        "cluster_version": best.cluster_version,
        "term": best.term,
        "leader_id": best.leader_id,
        "told_by": best.node_id,
        "commit_index": best.log.commit_index,
        "members": best.members,
    })
}

fn cells(best: &NodeStatus, member: &MemberStatus) -> [String; 9] {
    let leads = best.leader_id.as_ref() == Some(&member.node_id);
    let told = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    let heard = member.silent_ms.filter(|_| member.has_answered);
    let heard = heard.map_or_else(|| "-".to_owned(), |silent| format!("{silent} ms ago"));
    [
        member.name.clone(),
        member.node_id.clone(),
        if leads { "LEADER".to_owned() } else { member.role.to_string() },
        member.client_address.clone(),
        member.peer_address.clone(),
        told(member.match_index),
        told(member.lag),
        heard,
        member.newest_version.to_string(),
    ]
}
