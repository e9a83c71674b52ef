//! The advice in `kvd`'s messages, which names the flags and commands that its reader uses.

use kv_client::internal::escape::{shell_operand, shell_word};
use raft_net::Local;

use crate::node::bootstrap::{Reason, RemedyTexts};

/// The remedy for a node of the old cluster after `kvd recover` has created a new cluster from another node.
/// Error messages append this text to their description of the problem.
pub(crate) const REJOIN_AFTER_RECOVERY: &str = "\
    a node of the old cluster can rejoin: move its data aside, start it with --join-existing and with the recovered \
    node in --join, and add it with kvctl member add";

/// The remedy for a takeover that cannot finish. The data directories hold the only copies of the data, so it must never
/// advise emptying them.
const ROLL_BACK: &str = "keep every data directory and see \"Go back to etcd\" in the manual";

const RESTORE_AGAIN: &str =
    "empty the data directories and restore all members again with a corrected --initial-cluster";

/// `kvd run` and `kvctl`.
pub(crate) const KVD: &RemedyTexts = &RemedyTexts {
    list_setting: "--join",
    list_noun: "--join list",
    address_setting: "--peer or --advertise-peer",
    name_setting: "--name",
    join_only_reason: "was started with --join-existing",
    add_new: "run kvctl member add",
    replace: "if a majority of the members is up, move the data aside, start this node with the same options and \
              --join-existing, and add it again with kvctl member replace NAME. If a majority is permanently lost, see \
              kvd recover --help",
    replace_running: |name, peer, client| {
        let addresses = format!(" --peer {} --client {}", shell_word(peer), shell_word(client));
        format!("run kvctl member replace {}", shell_operand(name, &addresses))
    },
    recovery_help: "kvd recover --help",
    rejoin: "move the data aside, start the node with --join-existing and with the recovered node in \
             --join, and add it with kvctl member add",
    join_instead: "empty this data directory, start the node with --join-existing, and run kvctl member add, or \
                   kvctl member replace if that cluster lists this node's name",
    add_first: "run kvctl member add first",
    correct_list: "correct --join on every node",
    create_at_once: "start this node once with --create-at-once",
    reword: |reason| explain_etcd_peer(reason, KVD.correct_list),
};

/// `kvd etcd` and `etcdctl`.
pub(crate) const ETCD: &RemedyTexts = &RemedyTexts {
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
    recovery_help: KVD.recovery_help,
    rejoin: "run etcdctl member add against the recovered node, and start the rejoining node with the printed \
             environment variables and an empty data directory",
    join_instead: "empty this data directory, run etcdctl member remove if that cluster lists this node, run etcdctl \
                   member add, and start the node with the printed environment variables",
    add_first: "run etcdctl member add first, and start this node with the environment variables that it prints. If \
                this node replaces a lost member, begin with etcdctl member remove for that member",
    correct_list: "correct --initial-cluster on every node",
    create_at_once: "start this node once with the environment variable KV_CREATE_AT_ONCE=true",
    reword: |reason| explain_etcd_peer(reason, ETCD.correct_list),
};

/// The advice for a node whose list of members comes from a restore, and not from its flags.
pub(crate) fn after_restore(texts: &RemedyTexts) -> RemedyTexts {
    RemedyTexts {
        correct_list: RESTORE_AGAIN,
        reword: |reason| explain_unmigrated_peer(reason, RESTORE_AGAIN),
        ..*texts
    }
}

/// The advice during a takeover, the in-place migration from etcd.
pub(crate) fn during_takeover(texts: &RemedyTexts) -> RemedyTexts {
    RemedyTexts { correct_list: ROLL_BACK, reword: explain_takeover, ..*texts }
}

fn explain_etcd_peer(reason: &Reason, remedy: &str) -> Option<String> {
    let Reason::RunsEtcd { address } = reason else { return None };
    Some(format!(
        "the node listed as {address} runs etcd, and kvd cannot join an etcd cluster. Run etcd on this node too, \
         with an empty data directory. To switch to kvd, migrate all members together afterwards: see \
         \"Migrate in place\" in the manual. If the address is wrong, {remedy}"
    ))
}

fn explain_unmigrated_peer(reason: &Reason, remedy: &str) -> Option<String> {
    let Reason::RunsEtcd { address } = reason else { return None };
    Some(format!(
        "the node listed as {address} still runs etcd: switch it to kvd in the same way as this node, or {remedy}"
    ))
}

fn explain_takeover(reason: &Reason) -> Option<String> {
    match reason {
        // A directory from `etcdutl snapshot restore` is taken over too.
        Reason::PeerIsEmpty { address, .. } => Some(format!(
            "the node at {address} has no data, but every listed member needs the same data. After etcdutl snapshot \
             restore, stop that node, and restore the same file there too. In a migration, start that node with its \
             original etcd data, or {ROLL_BACK}"
        )),
        Reason::NotRestored { address } | Reason::OtherStatements { address, .. } => Some(format!(
            "the node at {address} is not part of this takeover from etcd. Start that node with its original etcd \
             data, or {ROLL_BACK}"
        )),
        _ => explain_unmigrated_peer(reason, ROLL_BACK),
    }
}

/// The steps for a node that was removed. With its client port closed, the node cannot tell `kvctl` its id.
pub(crate) fn add_again(node: &Local, follows_etcd_rules: bool) -> String {
    if follows_etcd_rules {
        return "run etcdctl member add against another member, and start this node with the printed environment \
                variables and an empty data directory"
            .to_owned();
    }
    let peer = shell_word(&node.peer_address);
    let client = shell_word(&node.client_address);
    let options = format!(" --peer {peer} --client {client} --id {}", node.node_id);
    format!(
        "add it again through another member with kvctl member add {}",
        shell_operand(&node.name, &options)
    )
}

/// The command that records the peer address of a member.
pub(crate) const fn update_command(follows_etcd_rules: bool) -> &'static str {
    if follows_etcd_rules { "etcdctl member update" } else { "kvctl member add" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_restore_gets_the_advice_to_empty_a_directory() {
        let address = || "a:2380".to_owned();
        let unreachable = Reason::Unreachable { address: address(), error: "refused".to_owned() };
        for reason in
            [unreachable, Reason::NotRestored { address: address() }, Reason::RunsEtcd { address: address() }]
        {
            assert!(reason.explain(&after_restore(ETCD)).contains("empty"));
            let text = reason.explain(&during_takeover(ETCD));
            assert!(text.ends_with(ROLL_BACK) && !text.contains("empty"), "{text}");
        }
    }
}
