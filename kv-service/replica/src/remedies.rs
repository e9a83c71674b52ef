//! The advice in a replica's messages, which names the library's options and methods.

use kv_service_node::bootstrap::RemedyTexts;

const REPLACE: &str = "call replace_member on a member";

pub(super) const REMEDIES: &RemedyTexts = &RemedyTexts {
    list_setting: "the list of replicas",
    list_noun: "list of replicas",
    address_setting: "address",
    name_setting: "names",
    join_only_reason: "is not in its own list of replicas",
    add_new: "call add_member",
    replace: REPLACE,
    replace_running: |_, _, _| REPLACE.to_owned(),
    recovery_help: "\"Backups and disaster recovery\" in the library guide",
    rejoin: "start the replica with an empty directory and with only the recovered replica in its list, and \
             call add_member",
    join_instead: "start the replica with an empty directory, and call add_member",
    add_first: "call add_member first",
    correct_list: "correct the list of replicas on every node",
    create_at_once: "set ExtraOptions::create_at_once",
    reword: |_| None,
};
