//! Runs the scripts in `tests/scripts` and compares their output with the output recorded in each script.
//! Each script creates nodes, runs commands on them, and shows the result.
//!
//! Lines that start with `> ` are commands. The lines after them, up to the next empty line, are their
//! output. All other paragraphs are explanations for the reader.
//!
//! Paragraphs that start with `# ` are captions. If a script has captions, [`picture`] draws the script from
//! the first caption on. The documentation shows these pictures.
//!
//! After an intended change, `RAFT_SCRIPTS=rewrite cargo test -p raft-core --test it scripts`
//! writes the new output into the files, and draws the pictures in `docs` again. Review the difference before
//! you commit it.
//!
//! The output shows each message when it is *sent*, other visible effects, and each node whose state has
//! changed. A log is shown as the terms of its entries. The entries before the vertical bar are known to be
//! committed.

mod command;
mod diff;
mod picture;
mod show;
mod stage;

use std::fs;
use std::path::{Path, PathBuf};

use command::Command;
use stage::Runner;

/// Runs the commands of a script. Returns the script with the new output, and its picture.
fn run(text: &str) -> Result<(String, Option<String>), String> {
    let mut runner: Option<Runner> = None;
    let mut output = Vec::new();
    for paragraph in text.trim_end().split("\n\n") {
        let commands: Vec<&str> = paragraph.lines().map_while(|line| line.strip_prefix("> ")).collect();
        if commands.is_empty() {
            if paragraph.starts_with("# ") {
                runner.as_mut().ok_or_else(|| format!("{paragraph:?}: no nodes yet"))?.caption(paragraph);
            }
            output.push(paragraph.to_owned());
            continue;
        }
        let mut lines = Vec::new();
        for command in &commands {
            let parsed = Command::parse(command).ok_or_else(|| format!("cannot read {command:?}"))?;
            lines.extend(
                stage::perform(&mut runner, parsed).map_err(|reason| format!("{command:?}: {reason}"))?,
            );
        }
        lines.extend(runner.as_mut().map(Runner::changes).unwrap_or_default());
        let commands = commands.into_iter().map(|command| format!("> {command}"));
        output.push(commands.chain(lines).collect::<Vec<_>>().join("\n"));
    }
    let picture = runner.and_then(|runner| runner.picture).map(|picture| picture.finish(&output[0]));
    Ok((output.join("\n\n") + "\n", picture))
}

fn picture_path(script: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(script.replace('_', "-") + ".svg")
}

fn scripts() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut paths: Vec<_> = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

#[test]
fn every_script_has_its_expected_output_and_picture() {
    let rewrite = std::env::var_os("RAFT_SCRIPTS").is_some_and(|value| value == "rewrite");
    let (mut files, mut failures) = (Vec::new(), Vec::new());
    for path in scripts() {
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        match run(&fs::read_to_string(&path).unwrap()) {
            Ok((output, picture)) => {
                files.push((path, output));
                files.extend(picture.map(|picture| (picture_path(&name), picture)));
            }
            Err(reason) => failures.push(format!("{name}: {reason}")),
        }
    }
    for (path, actual) in files {
        let expected = fs::read_to_string(&path).unwrap_or_default();
        if actual != expected && rewrite {
            fs::write(&path, actual).unwrap();
        } else if actual != expected {
            failures.push(format!(
                "{} (- expected, + actual)\n{}",
                path.display(),
                diff::by_line(&expected, &actual)
            ));
        }
    }
    assert!(
        failures.is_empty(),
        "{}\n(RAFT_SCRIPTS=rewrite accepts the new output, and draws the pictures again)",
        failures.join("\n")
    );
}

#[test]
fn a_mismatch_is_shown_as_a_line_diff() {
    let expected = "> 1 node\nnode 1: leader of term 9, log | 1\n\nThe end.\n";
    let actual = run(expected).unwrap().0;
    assert_eq!(actual, "> 1 node\nnode 1: follower in term 1, log | 1, voters 1\n\nThe end.\n");
    let expected_diff =
        "  > 1 node\n- node 1: leader of term 9, log | 1\n+ node 1: follower in term 1, log | 1, voters 1\n";
    assert_eq!(
        diff::by_line(expected, &actual).lines().take(3).map(|line| format!("{line}\n")).collect::<String>(),
        expected_diff
    );
}

#[test]
fn an_invalid_command_is_reported() {
    assert_eq!(run("> 3 nodes\n> node 1 sings").unwrap_err(), "cannot read \"node 1 sings\"");
    assert_eq!(run("> node 1 times out").unwrap_err(), "\"node 1 times out\": no nodes yet");
    assert_eq!(run("> 3 nodes\n> node 4 times out").unwrap_err(), "\"node 4 times out\": there is no node 4");
    let down = "> 3 nodes\n> crash 2\n> node 2 times out";
    assert_eq!(run(down).unwrap_err(), "\"node 2 times out\": node 2 is down");
}
