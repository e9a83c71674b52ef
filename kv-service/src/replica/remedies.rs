//! Remedies for the operator of a node that has lost data. Several error messages contain these
//! texts.

/// The remedy for a missing data folder. Restoring an older copy of the folder is dangerous: the
/// node could vote twice in one term, and would lack entries that it has acknowledged. The error
/// messages of `raft-log` contain the same warning for a damaged log.
pub(crate) const PUT_BACK: &str = "\
    put back this folder in its latest state, never an older copy: an older copy lacks votes and acknowledged writes. \
    Otherwise,";

/// The remedy for a data folder that cannot be restored.
pub(crate) const REPLACE: &str = "\
    if a majority of the members is up, empty the folder, start this node with the same options and --join-existing, \
    and add it again with kvctl member replace NAME. If a majority is permanently lost, see kvd recover --help";

/// Like [`REPLACE`], with the tools of etcd.
pub(crate) const ADD_AGAIN: &str = "\
    run etcdctl member remove and etcdctl member add, and start this node with the printed variables and an empty \
    data folder";

/// The remedy for a running node that has lost its snapshot.
pub(crate) const AWAIT_SNAPSHOT: &str = "\
    the node serves no data until the leader has sent a new snapshot. If no other member exists or can lead, put back \
    the snapshot file, or see kvd snapshot restore --help";

/// The remedy for a node of the old cluster after `kvd recover` has created a new cluster from another node.
/// Error messages append this text to their description of the problem.
pub(crate) const LEFT_BEHIND: &str = "\
    a node of the old cluster can return: empty its data folder, start it with --join-existing and with the recovered \
    node in --join, and add it with kvctl member add";

/// Replaces the flags and commands of `kvd` in a text by their counterparts in the library.
pub(super) fn for_applications(text: &str) -> String {
    let counterparts = [
        (REPLACE, "call replace_member on a member"),
        ("was started with --join-existing", "is not in its own list of replicas"),
        ("--join list", "list of replicas"),
        ("--join", "the list of replicas"),
        ("run kvctl member add", "call add_member"),
        ("kvctl member add", "add_member"),
        ("--peer or --advertise-peer", "address"),
        ("--name", "names"),
    ];
    counterparts.iter().fold(text.to_owned(), |text, (program, library)| text.replace(program, library))
}
