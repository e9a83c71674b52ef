//! Advice that several error messages share. `kvd run`, `kvd etcd` and the library each have their own [`RemedyTexts`],
//! so that a message names the flags and commands that its reader uses.

#[cfg(feature = "server")]
use kv_client::internal::escape::{shell_operand, shell_word};

/// The remedy for a missing data directory. Restoring an older copy of the directory is dangerous: the
/// node could vote twice in one term, and would lack entries that it has acknowledged. The error
/// messages of `raft-log` contain the same warning for a corrupt log.
pub(crate) const PUT_BACK_DIRECTORY: &str = "\
    put back this directory in its latest state, never an older copy, which lacks votes and acknowledged writes. \
    Otherwise,";

/// The remedy for a data directory that cannot be restored.
const REPLACE: &str = "\
    if a majority of the members is up, move the data aside, start this node with the same options and --join-existing, \
    and add it again with kvctl member replace NAME. If a majority is permanently lost, see kvd recover --help";

/// The remedy for a running node that has lost its snapshot.
pub(crate) const AWAIT_SNAPSHOT: &str = "the node serves no data until the leader has sent a new snapshot. If there is no other member that can \
     become leader, put back the snapshot file, or see kvd snapshot restore --help";

/// The remedy for a node of the old cluster after `kvd recover` has created a new cluster from another node.
/// Error messages append this text to their description of the problem.
pub(crate) const REJOIN_AFTER_RECOVERY: &str = "\
    a node of the old cluster can rejoin: move its data aside, start it with --join-existing and with the recovered \
    node in --join, and add it with kvctl member add";

/// The setting names, commands and recovery steps to quote in error messages.
pub(crate) struct RemedyTexts {
    /// The setting that lists the initial members.
    pub(crate) list_setting: &'static str,
    pub(crate) list_noun: &'static str,
    pub(crate) address_setting: &'static str,
    pub(crate) name_setting: &'static str,
    /// Why this node may join a cluster but not create one.
    pub(crate) join_only_reason: &'static str,
    /// The steps for a new node.
    pub(crate) add_new: &'static str,
    /// The steps for a member that has lost its directory.
    pub(crate) replace: &'static str,
    /// The step that lets a running, empty node replace the member of the same name. Takes the node's name, peer
    /// address and client address.
    pub(crate) replace_running: fn(&str, &str, &str) -> String,
    /// Where to read how to continue without a majority.
    pub(crate) recovery_help: &'static str,
    /// The steps for a member that was left out when its cluster was recovered.
    pub(crate) rejoin: &'static str,
    /// The steps for a restored node that has met a working cluster.
    pub(crate) join_instead: &'static str,
    /// The steps for a node that was removed.
    #[cfg(feature = "server")]
    pub(crate) add_again: fn(&raft_net::Local) -> String,
    /// The command that records the peer address of a member.
    pub(crate) update_command: &'static str,
    pub(crate) create_at_once: &'static str,
}

impl RemedyTexts {
    /// `kvd run` and `kvctl`.
    pub(crate) const KVD: &Self = &Self {
        list_setting: "--join",
        list_noun: "--join list",
        address_setting: "--peer or --advertise-peer",
        name_setting: "--name",
        join_only_reason: "was started with --join-existing",
        add_new: "run kvctl member add",
        replace: REPLACE,
        // Without the server, no node prints this advice, and kv-client is absent.
        #[cfg(not(feature = "server"))]
        replace_running: |_, _, _| "run kvctl member replace".to_owned(),
        #[cfg(feature = "server")]
        replace_running: |name, peer, client| {
            let addresses = format!(" --peer {} --client {}", shell_word(peer), shell_word(client));
            format!("run kvctl member replace {}", shell_operand(name, &addresses))
        },
        recovery_help: "kvd recover --help",
        rejoin: "move the data aside, start the node with --join-existing and with the recovered node in \
                 --join, and add it with kvctl member add",
        join_instead: "empty this data directory, start the node with --join-existing, and run kvctl member add, or \
                       kvctl member replace if that cluster lists this node's name",
        // With its client port closed, the node cannot tell `kvctl` its id.
        #[cfg(feature = "server")]
        add_again: |node| {
            let peer = shell_word(&node.peer_address);
            let client = shell_word(&node.client_address);
            let options = format!(" --peer {peer} --client {client} --id {}", node.node_id);
            format!(
                "add it again through another member with kvctl member add {}",
                shell_operand(&node.name, &options)
            )
        },
        update_command: "kvctl member add",
        create_at_once: "start this node once with --create-at-once",
    };

    /// `kvd etcd` and `etcdctl`.
    pub(crate) const ETCD: &Self = &Self {
        list_setting: "--initial-cluster",
        list_noun: "--initial-cluster",
        address_setting: "--initial-advertise-peer-urls",
        name_setting: "--name",
        join_only_reason: "was started with --initial-cluster-state existing",
        add_new: "run etcdctl member add, and restart the node with the printed environment variables",
        replace: "if a majority of the members is up, move the data aside, run etcdctl member remove and etcdctl \
             member add, and start this node with the printed environment variables. If a majority is permanently \
             lost, see kvd recover --help",
        replace_running: |_, _, _| {
            "run etcdctl member remove and etcdctl member add, and restart this node with the printed environment \
             variables"
                .to_owned()
        },
        recovery_help: Self::KVD.recovery_help,
        rejoin: "run etcdctl member add against the recovered node, and start the rejoining node with the printed \
             environment variables and an empty data directory",
        join_instead: "empty this data directory, run etcdctl member remove if that cluster lists this node, run etcdctl \
                       member add, and start the node with the printed environment variables",
        #[cfg(feature = "server")]
        add_again: |_| {
            "run etcdctl member add against another member, and start this node with the printed environment variables \
             and an empty data directory"
                .to_owned()
        },
        update_command: "etcdctl member update",
        create_at_once: "start this node once with the environment variable KV_CREATE_AT_ONCE=true",
    };

    /// The `Replica` API.
    pub(crate) const LIBRARY: &Self = &Self {
        list_setting: "the list of replicas",
        list_noun: "list of replicas",
        address_setting: "address",
        name_setting: "names",
        join_only_reason: "is not in its own list of replicas",
        add_new: "call add_member",
        replace: "call replace_member on a member",
        replace_running: |_, _, _| Self::LIBRARY.replace.to_owned(),
        recovery_help: "\"Backups and disaster recovery\" in the library guide",
        rejoin: "start the replica with an empty directory and with only the recovered replica in its list, and \
                 call add_member",
        join_instead: "start the replica with an empty directory, and call add_member",
        #[cfg(feature = "server")]
        add_again: |_| Self::LIBRARY.add_new.to_owned(),
        update_command: "add_member",
        create_at_once: "set ExtraOptions::create_at_once",
    };
}
