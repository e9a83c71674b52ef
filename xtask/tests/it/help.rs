//! Tests the help of the subcommands.

use std::process::Command;

use crate::xtask::{run_command, xtask};

#[test]
fn help_never_runs_cargo() {
    let overview = xtask(["--help"]).exits_with(0).stdout;
    let lines = overview.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names: Vec<_> =
        lines.map_while(|line| line.split_whitespace().next()).filter(|name| *name != "help").collect();
    assert!(names.contains(&"chaos"), "{overview}");
    for line in names.into_iter().chain(["chaos --tested", "chaos --seconds 5", "sim --bug vote-twice"]) {
        for flag in ["--help", "-h"] {
            let mut command = Command::new(env!("CARGO_BIN_EXE_xtask"));
            command.env("CARGO", "false").args(line.split(' ')).arg(flag);
            run_command(&mut command).exits_with(0).prints(&["Usage: cargo"]);
        }
    }
}
