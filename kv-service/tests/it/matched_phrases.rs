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
    ("kv-service/src/node/bootstrap/reason.rs", "cannot tell this node its reserved id"),
    ("kv-service/src/node/bootstrap/reason.rs", "has already been bootstrapped"),
    ("kv-service/src/node/bootstrap/reason.rs", "is not a member of it"),
    ("kv-service/src/node/bootstrap/reason.rs", "runs etcd"),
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

/// Phrases that deployment and regression scripts match. Some are format strings: `correct {}` prints `correct --join`.
const SCRIPTS: &[(&str, &str)] = &[
    ("kv-service/src/backup/continuous/health.rs", "the backup to {target} fails"),
    ("kv-client/src/bin/kvctl/commands/doctor.rs", "reached its quota"),
    ("kv-client/src/bin/kvctl/commands/doctor.rs", "upgrade finish"),
    ("kv-client/src/bin/kvctl/commands/history.rs", "to undo revision {}: "),
    ("kv-client/src/bin/kvctl/commands/import/etcd.rs", "following the changes"),
    ("kv-client/src/bin/kvctl/commands/import/etcd/revisions.rs", "following the changes"),
    ("kv-client/src/bin/kvctl/commands/top.rs", "{keys} keys with {bytes}"),
    ("kv-client/src/bin/kvctl/commands/undo/source.rs", "to undo from the continuous backup: "),
    ("kv-client/src/bin/kvctl/commands/write.rs", "to undo it: "),
    ("kv-client/src/bin/kvctl/exit.rs", "no leader"),
    ("kv-client/src/protocol/reply.rs", "reached its quota"),
    ("kv-service/src/backup/continuous/divergence.rs", ", in {}. Either"),
    ("kv-service/src/backup/continuous/health.rs", " fails: "),
    ("kv-service/src/backup/continuous/health.rs", " s behind"),
    ("kv-service/src/backup/continuous/report.rs", "restored from {} to {}"),
    ("kv-service/src/backup/etcd/directory.rs", "mv -T "),
    ("kv-service/src/backup/mod.rs", "damaged"),
    ("kv-service/src/config/etcd/flag_values.rs", "has no flag"),
    ("kv-service/src/config/time.rs", "revision {} at {}"),
    ("kv-service/src/daemon/etcd_dir.rs", "cannot be checked"),
    ("kv-service/src/daemon/etcd_lines.rs", "cluster ID mismatch"),
    ("kv-service/src/daemon/etcd_lines.rs", "ready to serve client requests"),
    ("kv-service/src/daemon/opening.rs", "node starting"),
    ("kv-service/src/node/bootstrap/reason.rs", "correct {} on every node"),
    ("kv-service/src/replica/application.rs", "causes a panic"),
    ("kv-service/src/server/rpc/errors.rs", "invalid auth token"),
    ("kv-service/src/server/rpc/errors.rs", "permission denied"),
    ("kv-service/src/server/rpc/errors.rs", "space exceeded"),
    ("kv-service/src/server/rpc/responses.rs", "the keys have changed too much"),
    ("kv-service/src/service/cluster/divergence.rs", "different data"),
    ("kv-service/src/service/reporting/guards.rs", "is refused"),
    ("kv-service/src/service/cluster/members/edits.rs", "established TCP streaming connection"),
    ("kv-service/src/service/cluster/removal.rs", "no longer a member"),
    ("kv-service/src/service/cluster/removal.rs", "the member has been permanently removed from the cluster"),
    ("kv-service/src/takeover/checks.rs", "of memory"),
    ("kv-service/src/takeover/preflight/mod.rs", "not checked"),
    ("kv-service/src/tasks/retention.rs", "reached its quota"),
    ("raft-core/src/node/event_loop.rs", "was busy"),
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
    let mut missing = [MANUAL, SCRIPTS].concat();
    missing.retain(|(file, phrase)| !shipped_code(file).contains(phrase));
    assert_eq!(missing, []);
}
