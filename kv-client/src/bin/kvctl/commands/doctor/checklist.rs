//! Notes on what a cluster lacks for production. They are not problems, because a development cluster needs
//! none of it. Whatever the nodes do not reveal gets no note.

use std::collections::BTreeSet;

use kv_client::command::AccessList;
use raft_net::connector::UNIX_PREFIX;

use crate::diagnosis::{Reachability, StatusResult};
use crate::options::Global;

pub(super) fn notes(access: Option<&AccessList>, global: &Global, nodes: &[StatusResult]) -> Vec<String> {
    let mut notes = Vec::new();
    let urls = Vec::from_iter(plaintext_urls(global, nodes));
    if !urls.is_empty() {
        notes.push(format!("TLS is off at {}. See security.md#enable-mutual-tls", urls.join(", ")));
    }
    if access.is_some_and(|access| !access.enabled) {
        notes.push(
            "authentication is off, so every client has full access. See security.md#authentication-and-rbac"
                .to_owned(),
        );
    }
    // A target that only some nodes have is reported as a problem instead.
    let statuses = nodes.iter().flat_map(|node| &node.status);
    let targets: Vec<_> = statuses.filter_map(|status| status.shared_settings.get("backup-to")).collect();
    if !targets.is_empty() && targets.iter().all(|target| *target == "none") {
        notes.push("continuous backup is off. See backup.md#continuous-backup".to_owned());
    }
    notes
}

fn plaintext_urls(global: &Global, nodes: &[StatusResult]) -> BTreeSet<String> {
    let uses_tls = global.tls.tls_ca.is_some() || global.tls.servers.is_some();
    let mut urls = BTreeSet::new();
    for node in nodes {
        let Ok(status) = &node.status else { continue };
        urls.extend(status.plaintext_urls.iter().cloned());
        // kvctl's own connection covers listeners that are not advertised.
        if !uses_tls && node.reachability == Reachability::Direct && !node.address.starts_with(UNIX_PREFIX) {
            urls.insert(format!("http://{}", node.address));
        }
    }
    urls
}
