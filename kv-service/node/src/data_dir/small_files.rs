//! Lists the marker and state files in a data directory, and decides which ones survive when the log or the cluster is
//! replaced.
//!
//! Operators often move only `log` and `snap` aside, which leaves stale files behind. Any code that replaces the log or
//! the cluster id [clears](DataDirectory::clear_for) the files that describe the old log or cluster.

use raft_core::fs::Fs;

use super::{DataDirError, DataDirectory};

/// An event that replaces a data directory's log or cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// The directory is initialised with an empty log and a new node id. An automatic restart can trigger this while the
    /// old log is only temporarily moved aside, so files that record faults are kept.
    NewNode,
    /// A backup is restored into the directory, with new node and cluster ids.
    Restore,
    /// The node keeps its id and its log, and becomes the only member of a new cluster.
    Recovery,
}

macro_rules! small_files {
    ($($(#[$doc:meta])+ $file:ident = $name:literal,)+) => {
        /// A kind of marker or state file. Names ending in `-` are prefixes for empty marker files.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum SmallFile {
            $($(#[$doc])+ $file,)+
        }

        impl SmallFile {
            const ALL: &[Self] = &[$(Self::$file),+];

            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$file => $name,)+
                }
            }
        }
    };
}

small_files! {
    /// An on-disk format that has been written to this directory.
    Format = "format-",
    /// A cluster that the node belonged to before a recovery.
    Ancestor = "ancestor-",
    /// A recovery that the next startup must complete.
    Recovered = "recovered-",
    /// How far a pending recovery must advance the revision.
    Bump = "bump-",
    /// The node was last started with the request to recover it.
    Forced = "forced",
    /// A recovery at startup was refused.
    ForceRefused = "force-refused",
    /// The node was last started with the assurance that the other members are lost.
    Overridden = "overridden",
    /// A cluster that was recovered without this node.
    Superseded = "superseded-",
    /// The node's reserved id, kept until it is stored in the log.
    Adopted = "adopted-",
    /// How to find the other restored nodes, kept until their cluster has formed.
    Restored = "restored",
    /// The node was restored from a backup, and its cluster has admitted no write. The file may hold the bounds of the
    /// first revision.
    RestorePending = "restore-pending",
    /// The restored node has met a working cluster that expects another node in its place.
    RestoreRefused = "restore-refused",
    /// The node's cluster began with a restore on this node, and recorded its first write at this time.
    RestoreServed = "restore-served",
    /// The newest users and roles.
    Access = "access",
    /// The new addresses of members that moved, and the addresses of *clones* (processes that run from a copy of a
    /// member's data directory).
    Addresses = "addresses",
    /// When the backup first fell behind.
    BackupBehindSince = "backup-behind-since",
    /// What the node has seen of its cluster's backup in the target.
    BackupSeen = "backup-seen",
    /// The last state digest that an application's replicas agreed on.
    Digest = "digest",
    /// The entry after which the node's data differs from that of the majority.
    Diverged = "diverged",
    /// The clusters that were recovered from a learner, or restored, while this cluster kept its quorum.
    Outlived = "outlived",
    /// A majority of an application's replicas has outvoted this one.
    Outvoted = "outvoted",
    /// The startup history of this directory, and of members whose clones the node has detected.
    Lineage = "lineage",
    /// The election timeout, if the node grants read leases.
    Promise = "promise",
    /// How often a preferred leader has recently taken over.
    Takeovers = "takeovers",
    /// The schemas of an application's types, on this node and on the other members.
    Types = "types",
}

impl SmallFile {
    fn survives(self, transition: Transition) -> bool {
        match self {
            // These describe the previous run. Keeping them stops a forgotten flag from taking effect again on new data.
            Self::Format | Self::Forced | Self::ForceRefused | Self::Overridden | Self::Promise => true,
            // These split-brain markers name their cluster, and are needed again if that cluster's log is put back.
            Self::Ancestor | Self::Superseded => true,
            // These describe the log and the state, which a restore replaces.
            Self::Recovered | Self::Bump | Self::Digest | Self::Types => transition != Transition::Restore,
            // These track a new node's identity setup, which startup either completes or discards.
            Self::Adopted | Self::Restored => transition == Transition::NewNode,
            // These are specific to one cluster, and both a restore and a recovery create a new one.
            Self::Addresses
            | Self::BackupSeen
            | Self::Lineage
            | Self::Diverged
            | Self::Outlived
            | Self::Outvoted
            | Self::Takeovers => transition == Transition::NewNode,
            // A recovery continues the restored data.
            Self::RestorePending | Self::RestoreRefused | Self::RestoreServed => {
                transition == Transition::Recovery
            }
            // These refer to a position in the old log.
            Self::Access | Self::BackupBehindSince => false,
        }
    }

    /// Whether `name` is one of a node's marker or state files.
    pub fn is_known(name: &str) -> bool {
        let format = name.strip_prefix(Self::Format.name());
        format.is_some_and(|number| number.parse::<u32>().is_ok())
            || Self::ALL.iter().any(|file| file.matches(name))
    }

    fn matches(self, name: &str) -> bool {
        let is_id = |rest: &str| rest.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit());
        match name.strip_prefix(self.name()) {
            // Ids have at least 16 digits, so an operator's own file, such as `recovered-2026`, does not match.
            Some(rest) if self.name().ends_with('-') => rest.len() >= 16 && is_id(rest),
            rest => rest == Some(""),
        }
    }
}

impl<F: Fs> DataDirectory<F> {
    /// Durably removes the files that do not survive the transition.
    pub fn clear_for(&self, transition: Transition) -> Result<(), DataDirError> {
        for name in self.list(&self.path)? {
            let is_stale =
                SmallFile::ALL.iter().any(|file| file.matches(&name) && !file.survives(transition));
            // Skip directories, which can only have been created by the operator.
            if is_stale && self.fs.read_dir(&self.path.join(&name)).is_err() {
                self.remove(&self.path, &name)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn surviving_files(transition: Transition) -> String {
        let dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::lock(dir.path()).unwrap();
        let path = |name: &str| {
            let id = if name.ends_with('-') { "0123456789abcdef" } else { "" };
            dir.path().join(format!("{name}{id}"))
        };
        let mut names: Vec<_> = SmallFile::ALL.iter().map(|file| file.name()).collect();
        names.extend(["access.txt", "recovered-2026"]);
        names.iter().for_each(|name| fs::write(path(name), "").unwrap());
        directory.clear_for(transition).unwrap();
        names.retain(|name| path(name).exists());
        names.join(" ")
    }

    #[test]
    fn each_transition_removes_only_stale_files() {
        let markers = "forced force-refused overridden superseded-";
        let foreign = "access.txt recovered-2026";
        assert_eq!(
            surviving_files(Transition::Restore),
            format!("format- ancestor- {markers} promise {foreign}")
        );
        assert_eq!(
            surviving_files(Transition::NewNode),
            format!(
                "format- ancestor- recovered- bump- {markers} adopted- restored addresses backup-seen digest diverged \
                 outlived outvoted lineage promise takeovers types {foreign}"
            )
        );
        assert_eq!(
            surviving_files(Transition::Recovery),
            format!(
                "format- ancestor- recovered- bump- {markers} restore-pending restore-refused restore-served digest promise types {foreign}"
            )
        );
    }
}
