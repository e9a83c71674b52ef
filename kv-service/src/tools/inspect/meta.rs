//! Prints a node's identity, term, vote and cluster membership.

use std::io::Write;
use std::path::Path;

use kv_client::format::{self, Format};
use kv_client::internal::escape::printable;
use raft_core::configuration::Configuration;
use raft_core::fs::StdFs;
use raft_core::types::{HardState, LogIndex, NodeId};
use raft_log::MetadataContents;
use serde_json::json;

use super::{InspectError, checked_subdir, is_in_use, member_table, members};
use crate::node::data_dir::{DataDirError, LOG, SNAPSHOTS};

/// Prints the node and cluster ids, the term, the vote, and the newest configuration in the log or snapshots.
///
/// # Errors
/// The files cannot be read, or the output cannot be written. See [`InspectError`].
pub fn meta(dir: &Path, output: Format, out: &mut impl Write) -> Result<bool, InspectError> {
    let metadata = raft_log::inspect_metadata(&checked_subdir(dir, LOG)?, StdFs)?;
    let newest = newest_configuration(dir)?;
    let configuration = newest.as_ref().map(|(_, configuration)| configuration);
    let slots = describe_slots_if_corrupt(&metadata);
    let refusal = metadata.newest.as_ref().err().map(DataDirError::without_advice);
    let is_intact = slots.is_empty() && refusal.is_none();
    let state = metadata.newest.as_ref().ok();
    if output == Format::Json {
        let (node_id, state) = state.copied().unzip();
        let document = json!({
            "node_id": node_id.map(|id| id.to_string()),
            "cluster_id": state.and_then(|state| state.cluster_id).map(|id| id.to_string()),
            "term": state.map(|state| state.current_term.0),
            "voted_for": state.and_then(|state| state.voted_for).map(|id| id.to_string()),
            "in_use": is_in_use(dir)?,
            "cluster_version": configuration.map(Configuration::cluster_version),
            "configuration_index": newest.as_ref().map(|(index, _)| index.0),
            "members": configuration.map(members).unwrap_or_default(),
            "slots": slots,
            "refusal": refusal,
        });
        format::json(out, &document)?;
        return Ok(is_intact);
    }
    if let Some((node_id, state)) = state {
        let name = |id: NodeId| match configuration.and_then(|configuration| configuration.member(id)) {
            Some(member) => format!("{id} ({})", printable(&member.name)),
            None => id.to_string(),
        };
        writeln!(out, "node     {}", name(*node_id))?;
        let cluster = state.cluster_id.map_or_else(|| "none yet".to_owned(), |id| id.to_string());
        writeln!(out, "cluster  {cluster}")?;
        writeln!(out, "term     {}", state.current_term)?;
        writeln!(out, "vote     {}", state.voted_for.map_or_else(|| "none".to_owned(), name))?;
    }
    if let Some((index, configuration)) = &newest {
        writeln!(out, "members  {}, since entry {index}\n", configuration.members().len())?;
        writeln!(out, "{}", member_table(configuration))?;
    }
    for slot in &slots {
        writeln!(out, "{slot}")?;
    }
    if let Some(refusal) = refusal {
        writeln!(out, "kvd run refuses this node: {}", printable(&refusal))?;
    }
    Ok(is_intact)
}

/// The metadata file holds two copies (slots) of the term and the vote. Describes both if either is corrupt.
fn describe_slots_if_corrupt(metadata: &MetadataContents) -> Vec<String> {
    if metadata.slots.iter().all(Result::is_ok) {
        return Vec::new();
    }
    let slots = metadata.slots.iter().enumerate();
    let describe = |(number, slot): (usize, &Result<(NodeId, HardState), _>)| match slot {
        Ok((_, HardState { current_term, voted_for: Some(vote), .. })) => {
            format!("slot {number}: term {current_term}, vote {vote}")
        }
        Ok((_, HardState { current_term, .. })) => format!("slot {number}: term {current_term}, no vote"),
        Err(fault) => format!("slot {number}: damaged: {fault}"),
    };
    slots.map(describe).collect()
}

/// Returns the newest configuration in the log. If the log contains none, returns the configuration
/// of the newest intact snapshot.
fn newest_configuration(dir: &Path) -> Result<Option<(LogIndex, Configuration)>, InspectError> {
    let in_log = raft_log::inspect(&checked_subdir(dir, LOG)?, StdFs).ok().and_then(|log| log.configuration);
    if in_log.is_some() {
        return Ok(in_log);
    }
    let snapshots =
        raft_snapshot::inspect(&checked_subdir(dir, SNAPSHOTS)?, &StdFs, raft_snapshot::Options::default())?;
    let mut intact = snapshots.into_iter().rev().filter_map(|snapshot| Some(snapshot.contents.ok()?.0.meta));
    Ok(intact.next().and_then(|meta| {
        let configuration = meta.configuration.as_deref()?.clone();
        Some((meta.configuration_index, configuration))
    }))
}
