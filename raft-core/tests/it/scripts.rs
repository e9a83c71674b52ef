//! Runs the scripts in `tests/scripts` and compares their output with the output recorded in each script.
//! Each script creates nodes, runs commands on them, and shows the result.
//!
//! Lines that start with `> ` are commands. The lines after them, up to the next empty line, are their
//! output. All other paragraphs are explanations for the reader.
//!
//! Paragraphs that start with `# ` are captions. If a script has captions, [`picture`] draws the script from
//! the first caption on. The documentation shows these pictures.
//!
//! After an intended change, `RAFT_SCRIPTS=rewrite cargo test -p raft-core --all-features --test it scripts`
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
use stage::Stage;

/// Runs the commands of a script. Returns the script with the new output, and its picture.
fn run(text: &str) -> Result<(String, Option<String>), String> {
    let mut stage: Option<Stage> = None;
    let mut output = Vec::new();
    for paragraph in text.trim_end().split("\n\n") {
        let commands: Vec<&str> = paragraph.lines().map_while(|line| line.strip_prefix("> ")).collect();
        if commands.is_empty() {
            if paragraph.starts_with("# ") {
                stage.as_mut().ok_or_else(|| format!("{paragraph:?}: no nodes yet"))?.caption(paragraph);
            }
            output.push(paragraph.to_owned());
            continue;
        }
        let mut lines = Vec::new();
        for command in &commands {
            let parsed = Command::parse(command).ok_or_else(|| format!("cannot read {command:?}"))?;
            lines.extend(stage::perform(&mut stage, parsed).map_err(|why| format!("{command:?}: {why}"))?);
        }
        lines.extend(stage.as_mut().map(Stage::changes).unwrap_or_default());
        let commands = commands.into_iter().map(|command| format!("> {command}"));
        output.push(commands.chain(lines).collect::<Vec<_>>().join("\n"));
    }
    let picture = stage.and_then(|stage| stage.picture).map(|picture| picture.finish(&output[0]));
    Ok((output.join("\n\n") + "\n", picture))
}

fn picture_of(script: &str) -> PathBuf {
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
    let (mut files, mut wrong) = (Vec::new(), Vec::new());
    for path in scripts() {
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        match run(&fs::read_to_string(&path).unwrap()) {
            Ok((output, picture)) => {
                files.push((path, output));
                files.extend(picture.map(|picture| (picture_of(&name), picture)));
            }
            Err(why) => wrong.push(format!("{name}: {why}")),
        }
    }
    for (path, now) in files {
        let written = fs::read_to_string(&path).unwrap_or_default();
        if now != written && rewrite {
            fs::write(&path, now).unwrap();
        } else if now != written {
            wrong.push(format!("{} (- expected, + actual)\n{}", path.display(), diff::of(&written, &now)));
        }
    }
    assert!(
        wrong.is_empty(),
        "{}\n(RAFT_SCRIPTS=rewrite accepts the new output, and draws the pictures again)",
        wrong.join("\n")
    );
}

#[test]
fn a_different_output_is_shown_as_a_difference_of_lines() {
    let written = "> 1 node\nnode 1: leader of term 9, log | 1\n\nThe end.\n";
    let now = run(written).unwrap().0;
    assert_eq!(now, "> 1 node\nnode 1: follower in term 1, log | 1, voters 1\n\nThe end.\n");
    let shown =
        "  > 1 node\n- node 1: leader of term 9, log | 1\n+ node 1: follower in term 1, log | 1, voters 1\n";
    assert_eq!(
        diff::of(written, &now).lines().take(3).map(|line| format!("{line}\n")).collect::<String>(),
        shown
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
