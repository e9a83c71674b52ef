//! Describes messages, effects and the state of nodes in the output of a script.

use raft_core::configuration::MemberRole::{Learner, Promotable};
use raft_core::testing::cluster::{kind, summary};
use raft_core::{Configuration, Effect, NodeId, RoleName};

use crate::support::Peer;

/// Describes an effect of node `number`. Returns `None` for effects that scripts do not show.
pub(super) fn node_effect(number: u64, effect: &Effect) -> Option<String> {
    let line = match effect {
        Effect::Restore(last) => format!("loads the snapshot that ends at {last}"),
        Effect::Compact { through } => format!("removes entries through {through}"),
        Effect::SendSnapshot { to, .. } => format!("has to send its snapshot to node {to}"),
        Effect::CreateSnapshot { through } => format!("has to take a snapshot through {through}"),
        Effect::AcceptSnapshot { .. } => "accepts the snapshot".to_owned(),
        Effect::RefuseSnapshot { .. } => "refuses the snapshot".to_owned(),
        Effect::LogDamaged { index, .. } => format!("finds entry {index} damaged"),
        Effect::Halt(halt) => format!("stops: {halt}"),
        Effect::ReadReady { outcome: Ok(index), .. } => format!("may serve the read from entry {index} on"),
        Effect::ReadReady { outcome: Err(error), .. } => format!("refuses: {error}"),
        _ => return None,
    };
    Some(format!("node {number} {}", shorten_ids(&line)))
}

/// Describes a request that node `number` refuses.
pub(super) fn refusal(number: u64, error: &dyn std::error::Error) -> String {
    format!("node {number} refuses: {}", shorten_ids(&error.to_string()))
}

/// The receiver and the text of a message.
pub(super) fn message(effect: &Effect) -> Option<(u64, String)> {
    let Effect::Send { to, message } = effect else { return None };
    Some((to.get(), format!("{}: {}", kind(message), summary(message))))
}

/// Returns two texts: one with the role and the log of a node, and one with the members that it knows.
pub(super) fn node_state(peer: &Peer) -> (String, String) {
    let term = peer.term();
    let role = match (peer.role(), peer.leader()) {
        (RoleName::Leader, _) => format!("leader of term {term}"),
        (RoleName::Follower, Some(leader)) => format!("follower of {leader} in term {term}"),
        (role, _) => format!("{role} in term {term}"),
    };
    let log = peer.log();
    let base = peer.raft.status().base.index.0;
    let committed = usize::try_from(peer.commit().saturating_sub(base)).expect("a short log");
    let (committed, uncommitted) = log.split_at(committed.min(log.len()));
    let compacted = if base > 0 { format!("…{base} ") } else { String::new() };
    let mut text = format!("{role}, log {compacted}{}| {}", terms(committed), terms(uncommitted));
    text.truncate(text.trim_end().len());
    let members =
        peer.raft.configuration().map_or_else(|| "no members".to_owned(), |members| self::members(members));
    (text, members)
}

fn terms(terms: &[u64]) -> String {
    terms.iter().map(|term| format!("{term} ")).collect()
}

fn members(configuration: &Configuration) -> String {
    let quorum = configuration.quorum();
    let list = |ids: &[NodeId]| ids.iter().map(|id| format!(" {}", id.get())).collect::<String>();
    let old =
        if quorum.outgoing.is_empty() { String::new() } else { format!("{} and", list(&quorum.outgoing)) };
    let is_learner = |role| matches!(role, Learner | Promotable);
    let learners = configuration.members().iter().filter(|member| is_learner(member.role));
    let learners: Vec<NodeId> = learners.map(|member| member.id).collect();
    let learners = if learners.is_empty() { String::new() } else { format!(", learners{}", list(&learners)) };
    format!("voters{old}{}{learners}", list(&quorum.incoming))
}

/// Removes the leading zeros of node ids.
fn shorten_ids(text: &str) -> String {
    text.replace("000000000000000", "")
}
