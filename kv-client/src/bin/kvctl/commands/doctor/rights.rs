//! Finds out beforehand which checks the caller may run, because a node logs every denial as a security event.

use kv_client::Client;
use kv_client::command::{AccessList, ROOT};

use crate::diagnosis::{StatusResult, find_leader};

pub(super) const NOT_CHECKED: &str = "Checked the nodes and your own roles. Not checked, because that needs the root role: \
    test writes, other roles, and whether the passwords would work in etcd.";

/// Returns `None` if the cluster does not say. Without a leader, the request would only time out.
pub(super) async fn fetch(client: &Client, nodes: &[StatusResult]) -> Option<AccessList> {
    find_leader(nodes)?;
    client.access().await.ok()
}

/// A user without the root role sees only itself, whereas one with it also sees the user `root`.
pub(super) fn lacks_root(access: &AccessList) -> bool {
    access.enabled && matches!(&access.users[..], [(_, roles)] if !roles.iter().any(|role| role == ROOT))
}
