//! Runs xtask and checks its output.

use std::process::{Command, Output};

/// The result of one call.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) status: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Runs xtask and waits until it ends.
pub(crate) fn xtask<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Outcome {
    run_command(Command::new(env!("CARGO_BIN_EXE_xtask")).args(arguments))
}

pub(crate) fn run_command(command: &mut Command) -> Outcome {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Outcome { status: status.code(), stdout: text(stdout), stderr: text(stderr) }
}

impl Outcome {
    /// Fails the test unless the exit status is `status`.
    #[track_caller]
    pub(crate) fn exits_with(self, status: i32) -> Self {
        assert_eq!(self.status, Some(status), "{}\n{}", self.stdout, self.stderr);
        self
    }

    /// Fails the test unless stdout or stderr contains each text.
    #[track_caller]
    pub(crate) fn prints(self, texts: &[&str]) -> Self {
        for text in texts {
            let printed = self.stdout.contains(text) || self.stderr.contains(text);
            assert!(printed, "{text:?} is not in\n{}\n{}", self.stdout, self.stderr);
        }
        self
    }
}
