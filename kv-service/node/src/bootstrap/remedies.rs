//! The advice in the node's messages.
//!
//! The node knows what has gone wrong, but not how its reader corrects it: one reader edits a flag and runs a command,
//! another calls a method. Each program that runs a node therefore supplies its own [`RemedyTexts`].

use super::Reason;

/// The remedy for a missing data directory. Restoring an older copy of the directory is dangerous: the
/// node could vote twice in one term, and would lack entries that it has acknowledged. The error
/// messages of `raft-log` contain the same warning for a corrupt log.
pub(crate) const PUT_BACK_DIRECTORY: &str = "\
    put back this directory in its latest state, never an older copy, which lacks votes and acknowledged writes. \
    Otherwise,";

/// The setting names, commands and recovery steps to quote in error messages.
#[derive(Clone, Copy)]
pub struct RemedyTexts {
    /// The setting that lists the initial members.
    pub list_setting: &'static str,
    pub list_noun: &'static str,
    pub address_setting: &'static str,
    pub name_setting: &'static str,
    /// Why this node may join a cluster but not create one.
    pub join_only_reason: &'static str,
    /// The steps for a new node.
    pub add_new: &'static str,
    /// The steps for a member that has lost its directory.
    pub replace: &'static str,
    /// The step that lets a running, empty node replace the member of the same name. Takes the node's name, peer
    /// address and client address.
    pub replace_running: fn(&str, &str, &str) -> String,
    /// Where to read how to continue without a majority.
    pub recovery_help: &'static str,
    /// The steps for a member that was left out when its cluster was recovered.
    pub rejoin: &'static str,
    /// The steps for a restored node that has met a working cluster.
    pub join_instead: &'static str,
    /// The steps for a node that needs a reserved id, but that nobody has added.
    pub add_first: &'static str,
    /// How to correct the list of initial members.
    pub correct_list: &'static str,
    /// How to create a cluster although another one expects a member at this address.
    pub create_at_once: &'static str,
    /// Returns the program's own explanation of a reason to wait, if it has a better one than the node.
    pub reword: fn(&Reason) -> Option<String>,
}
