//! Runs all commands of docs/tutorial.md.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::Command;

use crate::cluster::{kvctl, kvd};
use crate::testkit::addresses::reserve_network;

const TUTORIAL: &str = include_str!("../../../docs/tutorial.md");

fn code_blocks(language: &str) -> Vec<&'static str> {
    let start = format!("\n```{language}\n");
    TUTORIAL.split(&*start).skip(1).filter_map(|rest| Some(rest.split_once("\n```")?.0)).collect()
}

/// Returns the directories that contain kvd and kvctl. If `cargo xtask test` has built the Debian package, the
/// package's files are extracted to `root`. The test does not change the packages of the machine.
fn install(root: &Path) -> Vec<PathBuf> {
    let Some(package) = env::var_os("KVD_PACKAGE") else {
        eprintln!("SKIPPED: the Debian package is built only on Debian, for the tests of all crates");
        let programs = [kvd(), kvctl()].map(|command| PathBuf::from(command.get_program()));
        return programs.iter().filter_map(|program| Some(program.parent()?.to_owned())).collect();
    };
    let extracted = std::process::Command::new("dpkg-deb").arg("--extract").arg(package).arg(root).status();
    assert!(extracted.expect("dpkg-deb starts").success());
    assert!(["usr/bin/kvd", "usr/bin/kvctl"].iter().all(|program| root.join(program).exists()));
    vec![root.join("usr/bin")]
}

fn prepend_to_path(dirs: Vec<PathBuf>) -> OsString {
    let others = env::var_os("PATH").unwrap_or_default();
    let others: Vec<_> = env::split_paths(&others).collect();
    env::join_paths(dirs.into_iter().chain(others)).expect("the directories contain no colon")
}

/// Replaces each time, because no two runs print the same ones.
fn without_times(text: &str) -> String {
    let words =
        text.split(' ').map(|word| if humantime::parse_rfc3339(word).is_ok() { "(time)" } else { word });
    Vec::from_iter(words).join(" ")
}

#[tokio::test]
#[ignore = "needs curl"]
async fn the_commands_of_the_tutorial_work() {
    crate::testkit::programs::require("curl");
    let directory = tempfile::tempdir().unwrap();
    let path = prepend_to_path(install(&directory.path().join("package")));
    // The tutorial uses fixed ports, so the test moves them to a loopback network that no other test uses.
    let network = reserve_network() + ".";
    let script: String = code_blocks("sh").into_iter().flat_map(|block| [block, "\n"]).collect();
    // The trap kills the nodes when the script exits, even after a failed command.
    let preamble = "set -euo pipefail\ntrap 'kill -9 $(cat *.pid) 2> /dev/null || true' EXIT\n";
    let script = [preamble, &script].concat().replace("127.0.0.", &network);
    // If the script hangs, `timeout` stops both the script and the nodes that it has started.
    let mut shell = Command::new("timeout");
    shell.args(["120", "bash", "-c", &script]).current_dir(directory.path()).env("PATH", path);
    let result = shell.stdin(Stdio::null()).output().await.unwrap();
    let [output, errors] = [result.stdout, result.stderr].map(|text| String::from_utf8(text).unwrap());
    assert!(result.status.success(), "{}\n{output}\n{errors}", result.status);
    // When its output is a pipe, kvctl prints no line break after a value. So the test searches for
    // substrings instead of whole lines.
    let output = without_times(&output);
    let mut rest = &*output;
    for expected in code_blocks("output").into_iter().flat_map(str::lines) {
        let found = rest.split_once(&without_times(expected).replace("127.0.0.", &network));
        rest = found.unwrap_or_else(|| panic!("missing: {expected:?}\n{output}\n{errors}")).1;
    }
}
