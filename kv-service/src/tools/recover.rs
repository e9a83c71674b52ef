//! Implements `kvd recover`, which creates a new cluster from one surviving node after quorum is permanently lost.
//! [`raft_core::lone_survivor`] explains the consequences.
//!
//! The node must not be running, and the command locks its directory. Opening the directory repairs the effects of
//! a crash, as at a normal start. The command writes nothing else before the operator has read the report and
//! confirmed the recovery. After the confirmation, one durable write makes the node the only member of a new
//! cluster. If a crash interrupts this write, the operator can repeat the recovery. A partly recovered node
//! cannot take over the old cluster, because the other nodes do not vote for it.
//!
//! At its next start, the node moves its revisions and log indexes past those of the lost cluster.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use std::{fmt, fs};

use kv_client::internal::escape::printable;
use raft_core::configuration::{Member, MemberRole};
use raft_core::fs::StdFs;
use raft_core::lone_survivor::Report;
use raft_core::types::LogIndex;
use raft_log::LogOptions;
use raft_net::connector::Connector;
use raft_net::tls::TlsError;
use tokio::runtime::Builder;

use crate::config::{Address, NetworkConfig, Setup, TlsSettings};
use crate::daemon::Ports;
use crate::daemon::recovery::PreparedRecovery;
pub use crate::daemon::recovery::{Alive, RecoverError};
use crate::layout;
use crate::membership::first_revision::clock_behind_warning;
use crate::node::data_dir::{DataDirectory, LOG, generate_cluster_id};
use crate::node::network::Network;
use crate::store::MAX_REVISION_OR_INDEX;
use crate::store::wall_clock::system_ms;

/// A node that can continue as the only member of a new cluster, with its locked data directory.
pub struct Survivor {
    examined: PreparedRecovery<StdFs>,
    directory: DataDirectory,
    bump: Option<u64>,
    log_modified_ms: u64,
}

/// Returns the latest modification time of the files in a directory, or 0.
fn last_write_ms(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let times =
        files.filter_map(|file| file.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok());
    times.max().map_or(0, |time| time.as_millis() as u64)
}

impl Survivor {
    /// Examines the node in `dir`, which must not be running.
    ///
    /// # Errors
    /// [`RecoverError`] if the node cannot be recovered. The directory is unchanged, except for
    /// repairs that a normal start would make too.
    pub fn examine(dir: &Path) -> Result<Self, RecoverError> {
        let dir = &layout::storage_dir(dir);
        // Check before locking, to avoid creating a lock file in a directory that is not a data directory.
        if DataDirectory::identify(&StdFs, dir)?.is_none() {
            return Err(RecoverError::NoNode { path: dir.to_owned() });
        }
        let directory = DataDirectory::lock(dir)?;
        let log_modified_ms = last_write_ms(&dir.join(LOG));
        let examined =
            PreparedRecovery::prepare(&directory, &LogOptions::default(), generate_cluster_id()?, false)?;
        Ok(Self { examined, directory, bump: None, log_modified_ms })
    }

    /// Makes the recovery advance the revision by `count`. By default, the revision is derived from the current
    /// time.
    pub const fn bump_revision(&mut self, count: NonZero<u64>) {
        self.bump = Some(count.get());
    }

    /// Returns the report on what the recovery would do.
    #[must_use]
    pub const fn report(&self) -> &Report {
        self.examined.report()
    }

    /// Queries the other members to find out whether the cluster is still available without this node. Takes a few
    /// seconds if a member does not respond.
    ///
    /// # Errors
    /// [`RecoverError::Alive`] if the cluster is, or may be, still available. [`RecoverError::Tls`] or
    /// [`RecoverError::Runtime`] if the requests cannot be sent.
    pub fn ask_others(&self, tls: &TlsSettings) -> Result<(), RecoverError> {
        let encryption = tls.encryption("kvd recover", Vec::new());
        let encryption = encryption.map_err(|error| TlsError::Options { reason: error.to_string() })?;
        self.query_peers(&Network::new(encryption.as_ref())?.connector(), &[])
    }

    pub(crate) fn query_peers_over(&self, network: &NetworkConfig) -> Result<(), RecoverError> {
        let plan = network.plan().map_err(|error| TlsError::Options { reason: error.to_string() })?;
        self.query_peers(&Ports::connector(&plan)?, &network.other_peers())
    }

    fn query_peers(
        &self,
        connector: &Arc<dyn Connector>,
        configured_peers: &[Address],
    ) -> Result<(), RecoverError> {
        let runtime = Builder::new_current_thread().enable_all().build().map_err(RecoverError::Runtime)?;
        runtime.block_on(self.examined.check_others(&self.directory, configured_peers, connector))
    }

    /// Performs the recovery, which durably makes this node the only member of a new cluster.
    ///
    /// # Errors
    /// [`RecoverError::Write`] or [`RecoverError::DataDir`] if a write fails. The operator can then
    /// run the command again. [`RecoverError::Bump`] if the revision would overflow.
    pub fn go_on(self) -> Result<Report, RecoverError> {
        if let Some(bump) = self.bump.filter(|bump| *bump > MAX_REVISION_OR_INDEX) {
            return Err(RecoverError::Bump(bump));
        }
        self.examined.apply(&self.directory, self.bump)
    }
}

impl fmt::Debug for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Survivor")
            .field("path", &self.directory.path())
            .field("report", self.report())
            .finish_non_exhaustive()
    }
}

/// The report shown to the operator before the recovery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prospect<'a>(pub(crate) &'a Survivor);

impl fmt::Display for Prospect<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { survivor, dropped, last, known_committed, new_cluster, removed_by, .. } =
            self.0.report();
        let old = self.0.report().old_cluster.map_or_else(|| "none".to_owned(), |old| old.to_string());
        writeln!(f, "Node {} ({}) would continue alone.\n", printable(&survivor.name), survivor.id)?;
        writeln!(f, "  cluster            {old}, would be {new_cluster}")?;
        writeln!(f, "  role               {}", role(self.0.examined.role()))?;
        if let Some(index) = removed_by {
            writeln!(
                f,
                "                     WARNING: entry {index} removes this node; if that entry was committed, the other members continued without this node"
            )?;
        }
        writeln!(f, "  last entry         {last} (index@term)")?;
        match known_committed.index {
            LogIndex::ZERO => writeln!(f, "  known committed    nothing: there is no snapshot")?,
            _ => writeln!(f, "  known committed    {known_committed}, the newest snapshot")?,
        }
        writeln!(f, "  dropped members    {}", names(dropped))?;
        match self.0.bump {
            Some(bump) => writeln!(
                f,
                "\nRevisions and fencing tokens may be reused if the lost members were {bump} or more revisions \
                 ahead of this node."
            )?,
            None => {
                if let Some(warning) = clock_behind_warning(system_ms(), self.0.log_modified_ms) {
                    writeln!(f, "\nWARNING: {warning}. Correct the clock before the node starts.")?;
                }
            }
        }
        writeln!(
            f,
            "\nConsequences:\n\
             * Acknowledged writes that only the dropped members have are lost. Their number is unknown.\n\
             * The {} entries that are not known to be committed become final. Some of them may never have been committed, and \
             their clients may have been told that they were not applied.\n\
             * The revision jumps forward, the history is removed, and users must log in again. Watches are cancelled.\n\
             * The dropped members can never return with their current data directories.\n\n\
             If a majority of the members can still be started, do that instead. If another member survives, run this command \
             there too without confirming it, and continue with the member that has the later last entry (compare terms first).\n\
             Make sure that the dropped members are stopped, and move their data aside before they start again.",
            self.0.report().undecided()
        )
    }
}

/// The instructions shown to the operator after the recovery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outlook<'a>(pub(crate) &'a Report);

impl Outlook<'_> {
    /// Returns the instructions with `etcdctl` commands instead of `kvctl` commands.
    #[must_use]
    pub(crate) fn for_etcd(self) -> String {
        let Report { survivor, new_cluster, configuration, .. } = self.0;
        format!(
            "Done: {} is the only voter of cluster {new_cluster} (entry {configuration}). Start it as before. If \
             its peer URL has changed, run etcdctl member update. Then add the other nodes, one at a time: run \
             etcdctl member add, and start the node with an empty data directory and the environment variables \
             that etcdctl prints.",
            printable(&survivor.name)
        )
    }

    /// Returns the instructions for a node that gets its settings from `setup`.
    pub(crate) fn for_kvd(self, setup: &Setup) -> String {
        let Report { survivor, dropped, new_cluster, configuration, .. } = self.0;
        // If a member was being replaced, `dropped` lists the new member and then the old one, with the same address.
        // Only the new member needs instructions.
        let mut others: Vec<&Member> = Vec::new();
        for member in dropped {
            if others.iter().all(|other| other.peer_address != member.peer_address) {
                others.push(member);
            }
        }
        format!(
            "Done: {} is the only voter of cluster {new_cluster} (entry {configuration}). {}",
            printable(&survivor.name),
            setup.growth_steps(survivor, &others)
        )
    }
}

fn role(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner | MemberRole::Promotable | MemberRole::Leaving => {
            "learner. WARNING: it may lack acknowledged writes; if a voter survives, recover that voter instead"
        }
        MemberRole::Incoming => {
            "joining voter. WARNING: it may lack writes that were acknowledged before the current membership change"
        }
        MemberRole::Outgoing | MemberRole::Demoting => {
            "leaving voter. WARNING: it may lack acknowledged writes if the current membership change was committed"
        }
    }
}

fn names(members: &[Member]) -> String {
    let names: Vec<_> =
        members.iter().map(|member| format!("{} ({})", printable(&member.name), member.id)).collect();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

#[cfg(test)]
mod tests {
    use raft_core::types::{ClusterId, EntryId, NodeId};

    use super::*;

    fn member(id: u64, slot: u64) -> Member {
        Member {
            id: NodeId::new(id).expect("ids are not 0"),
            role: MemberRole::Voter,
            newest_version: 1,
            name: format!("n{slot}"),
            peer_address: format!("host{slot}:7201"),
            client_address: format!("host{slot}:7101"),
        }
    }

    fn report(dropped: Vec<Member>) -> Report {
        Report {
            survivor: member(1, 1),
            dropped,
            old_cluster: None,
            new_cluster: ClusterId(7),
            known_committed: EntryId::ZERO,
            last: EntryId::ZERO,
            configuration: EntryId::ZERO,
            removed_by: None,
        }
    }

    #[test]
    fn printed_commands_shell_quote_member_names() {
        let named = |id, name: &str| Member { name: name.to_owned(), ..member(id, id) };
        let text = Outlook(&report(vec![named(2, "it's $x"), named(3, "-a"), named(4, "a\nb")]))
            .for_kvd(&Setup::default());
        for part in [
            r"kvd run --name 'it'\''s $x' --dir",
            r"member add 'it'\''s $x' --peer host2:7201 --client host2:7101",
            "kvd run --name=-a --dir",
            "member add --peer host3:7201 --client host3:7101 -- -a\n",
            r"kvd run --name $'a\012b' --dir",
        ] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }

    #[test]
    fn a_replaced_member_is_not_added_again() {
        let text =
            Outlook(&report(vec![member(9, 2), member(3, 3), member(2, 2)])).for_kvd(&Setup::default());
        let added: Vec<_> = text.lines().filter(|line| line.contains("member add")).collect();
        assert!(added.len() == 2 && added[0].contains("add n2 ") && added[1].contains("add n3 "), "{text}");
    }
}
