//! Lists the phrases that must survive when a message is reworded, each with the file that produces it.
//!
//! etcd's own texts must stay too; the comparisons with a real etcd check those. Alert rules match only metrics.

use std::fs;
use std::path::Path;

/// Phrases that another node or `kvctl` parses, possibly in an earlier release.
const BINARIES: &[(&str, &str)] = &[
    ("kv-client/src/protocol/status.rs", "the backup to"),
    ("kv-client/src/protocol/status.rs", "warning: "),
    ("kv-service/src/node/bootstrap/introduction.rs", "with the ancestor "),
    ("kv-service/src/node/bootstrap/introduction.rs", "with the snapshot "),
    ("kv-service/src/node/bootstrap/introduction.rs", "with the token "),
    ("kv-service/src/service/problems.rs", "the end of its log is lost"),
    ("raft-net/src/tls/flaw.rs", "not valid for name"),
];

/// Phrases that the manual tells operators to search for.
const MANUAL: &[(&str, &str)] = &[
    ("kv-service/src/backup/continuous/divergence.rs", "another history"),
    ("kv-service/src/node/bootstrap/reason.rs", "has already been bootstrapped"),
    ("kv-service/src/node/bootstrap/reason.rs", "is not a member of it"),
    ("kv-service/src/service/login.rs", "a login has failed"),
    ("kv-service/src/service/top/slow.rs", "slow request"),
    ("kv-service/src/tasks/history_size.rs", "memory limits the history"),
    ("raft-net/src/tls/flaw.rs", "has expired at"),
    ("raft-net/src/tls/risks.rs", "has CA:TRUE"),
    ("raft-net/src/transport/handshake/refusal.rs", "a copy of the data directory"),
];

/// Phrases that deployment and regression scripts match.
const SCRIPTS: &[(&str, &str)] = &[
    ("kv-client/src/bin/kvctl/commands/doctor.rs", "reached its quota"),
    ("kv-client/src/bin/kvctl/commands/doctor.rs", "upgrade finish"),
    ("kv-client/src/bin/kvctl/exit.rs", "no leader"),
    ("kv-client/src/protocol/reply.rs", "reached its quota"),
    ("kv-service/src/backup/mod.rs", "damaged"),
    ("kv-service/src/config/etcd/given.rs", "has no flag"),
    ("kv-service/src/daemon/etcd_dir.rs", "cannot be checked"),
    ("kv-service/src/daemon/etcd_lines.rs", "cluster ID mismatch"),
    ("kv-service/src/daemon/etcd_lines.rs", "ready to serve client requests"),
    ("kv-service/src/daemon/opening.rs", "node starting"),
    ("kv-service/src/replica/application.rs", "causes a panic"),
    ("kv-service/src/server/rpc/errors.rs", "invalid auth token"),
    ("kv-service/src/server/rpc/errors.rs", "permission denied"),
    ("kv-service/src/server/rpc/errors.rs", "space exceeded"),
    ("kv-service/src/service/divergence.rs", "different data"),
    ("kv-service/src/service/members/edits.rs", "established TCP streaming connection"),
    ("kv-service/src/service/removal.rs", "the member has been permanently removed from the cluster"),
    ("kv-service/src/takeover/preflight/mod.rs", "not checked"),
    ("kv-service/src/tasks/retention.rs", "reached its quota"),
    ("raft-net/src/connector/refusal_log.rs", "certificate"),
    ("raft-net/src/tls/loaded.rs", "the file contains no "),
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
    let mut missing = [BINARIES, MANUAL, SCRIPTS].concat();
    missing.retain(|(file, phrase)| !shipped_code(file).contains(phrase));
    assert_eq!(missing, []);
}
