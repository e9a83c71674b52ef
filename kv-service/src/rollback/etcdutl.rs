//! Runs `etcdutl snapshot restore` to turn a rollback export into etcd's `member` directory.

use std::env;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::file::Export;
use super::plan::State;
use super::position::Member;
use crate::layout::{ETCD_DATABASE, MEMBER};

/// etcd 3.4 has no `etcdutl`, and the `etcdctl` of 3.6 cannot restore.
const RESTORE_TOOLS: [&str; 2] = ["etcdutl", "etcdctl"];

/// Lock file that the tool inherits as stdin. If the rollback is killed, the lock shows whether the tool is still
/// running.
const LOCK_FILE: &str = "running";

/// `etcdctl` 3.4 records the members only in the WAL, and etcd 3.6 reads them only from the database.
pub(super) const OLD_TOOL_WARNING: &str = "warning: etcdctl 3.4 restored this state, so etcd 3.6 and later cannot \
    start on it. If you run such an etcd, first put its etcdutl on the PATH and repeat this command.";

/// Whether [`restore`] would run `etcdutl`, whose every version records the members in the database.
pub(super) fn has_etcdutl() -> bool {
    tool("etcdutl").arg("version").output().is_ok()
}

fn tool(program: &str) -> Command {
    let mut command = Command::new(program);
    // These variables could conflict with the flags, or select the v2 API.
    for (name, _) in env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCDCTL_")) {
        command.env_remove(name);
    }
    command
}

/// Returns the new `member` directory, which is below `scratch`.
pub(super) fn restore(
    export: &Export,
    state: &State<'_>,
    member: &Member,
    scratch: &Path,
) -> io::Result<PathBuf> {
    let snapshot = scratch.join("snapshot.db");
    let output_dir = scratch.join("data");
    export.copy_snapshot(&snapshot)?;
    let lock = File::create_new(scratch.join(LOCK_FILE))?;
    lock.lock()?;
    for program in RESTORE_TOOLS {
        let mut command = tool(program);
        command.args(["snapshot", "restore"]).arg(&snapshot).arg("--data-dir").arg(&output_dir);
        command.args(["--name", &member.etcd_name()]);
        command.args(["--initial-advertise-peer-urls", &member.peer_urls.join(",")]);
        command.args(["--initial-cluster", &state.initial_cluster()]);
        command.args(["--initial-cluster-token", &state.token]);
        let output = match command.stdin(lock.try_clone()?).output() {
            Ok(output) => output,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(io::Error::other(format!("cannot run {program}: {error}"))),
        };
        let restored = output_dir.join(MEMBER);
        if !output.status.success() || !restored.join(ETCD_DATABASE).exists() {
            let log = String::from_utf8_lossy(&output.stderr);
            let is_error = |line: &&str| ["Error:", "panic:", "fatal"].iter().any(|word| line.contains(word));
            let reason = log.lines().find(is_error).or(log.lines().last()).unwrap_or("no output");
            return Err(io::Error::other(format!(
                "{program} snapshot restore failed ({}): {reason}",
                output.status
            )));
        }
        fs::remove_file(snapshot)?;
        return Ok(restored);
    }
    Err(io::Error::other("neither etcdutl nor etcdctl is on the PATH"))
}

/// Waits for any restore tool that is still writing to `scratch` to exit.
pub(super) fn await_exit(scratch: &Path) -> io::Result<()> {
    match File::open(scratch.join(LOCK_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        opened => opened?.lock_shared(),
    }
}
