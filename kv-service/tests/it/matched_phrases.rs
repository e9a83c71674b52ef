//! Lists the phrases that must survive when a message is reworded, each with the file that produces it.
//!
//! etcd's own texts must stay too; the comparisons with a real etcd check those. Alert rules match only metrics.

use std::fs;
use std::path::Path;

/// Phrases that the manual tells operators to search for.
const MANUAL: &[(&str, &str)] = &[
    ("kv-client/src/protocol/reply.rs", "no room"),
    ("kv-service/src/backup/continuous/divergence.rs", "another history"),
    ("kv-service/src/memory/mod.rs", "the data does not fit"),
    ("kv-service/node/src/bootstrap/reason.rs", "cannot tell this node its reserved id"),
    ("kv-service/node/src/bootstrap/reason.rs", "has already been bootstrapped"),
    ("kv-service/node/src/bootstrap/reason.rs", "is not a member of it"),
    ("kv-service/node/src/bootstrap/reason.rs", "runs etcd"),
    ("kv-service/src/server/rpc/errors.rs", "has not caught up"),
    ("kv-service/src/server/rpc/retries.rs", "there is no connection available"),
    ("kv-service/src/service/reporting/guards.rs", "a second cluster"),
    ("kv-service/src/service/reporting/guards.rs", "writes do not complete"),
    ("kv-service/src/service/requests/login.rs", "a login has failed"),
    ("kv-service/src/service/reporting/problems.rs", "its disk is full"),
    ("kv-service/src/service/reporting/top/slow.rs", "slow request"),
    ("kv-service/src/tasks/history_size.rs", "memory limits the history"),
    ("raft-net/src/tls/cert_error.rs", "has expired at"),
    ("raft-net/src/tls/risks.rs", "CRL is outdated"),
    ("raft-net/src/tls/risks.rs", "has CA:TRUE"),
    ("raft-net/src/transport/handshake/refusal.rs", "a copy of the data directory"),
    ("raft-net/src/transport/link.rs", "peer unreachable"),
];

/// etcd's phrases, which deployment scripts and clients match.
const SCRIPTS: &[(&str, &str)] = &[
    ("kv-service/src/daemon/etcd_lines.rs", "cluster ID mismatch"),
    ("kv-service/src/daemon/etcd_lines.rs", "ready to serve client requests"),
    ("kv-service/src/server/rpc/errors.rs", "invalid auth token"),
    ("kv-service/src/server/rpc/errors.rs", "permission denied"),
    ("kv-service/src/server/rpc/errors.rs", "space exceeded"),
    ("kv-service/src/service/cluster/members/edits.rs", "established TCP streaming connection"),
    ("kv-service/src/service/cluster/removal.rs", "the member has been permanently removed from the cluster"),
];

/// Returns a file without its comments and unit tests, and with continued string literals joined.
fn shipped_code(file: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
    let source = fs::read_to_string(path).unwrap_or_else(|error| panic!("{file}: {error}"));
    let lines = source.lines().map(str::trim_start).take_while(|line| *line != "mod tests {");
    lines.filter(|line| !line.starts_with("//")).collect::<Vec<_>>().join("\n").replace("\\\n", "")
}

#[test]
fn matched_phrases_are_not_reworded() {
    let mut missing = [MANUAL, SCRIPTS].concat();
    missing.retain(|(file, phrase)| !shipped_code(file).contains(phrase));
    assert_eq!(missing, []);
}
