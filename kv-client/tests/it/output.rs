//! Tests `kvctl` with output streams that it cannot write to.

use std::io;
use std::process::{Command, Output, Stdio};

use crate::fake::Action;
use crate::kvctl::TestBed;

fn kvctl(bed: &TestBed, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    command.args(arguments).env("KV_ENDPOINTS", bed.addresses.join(",")).current_dir(bed.path(""));
    command
}

fn run(bed: &TestBed, arguments: &[&str], stdout: impl Into<Stdio>) -> Output {
    kvctl(bed, arguments).stdout(stdout).output().unwrap()
}

fn closed_pipe() -> io::PipeWriter {
    let (_reader, writer) = io::pipe().unwrap();
    writer
}

#[test]
fn a_closed_pipe_does_not_interrupt_cert() {
    let bed = TestBed::new();
    let output = run(&bed, &["cert", "client", "app", "--dir=certs"], closed_pipe());
    assert!(output.status.success(), "{output:?}");
    assert!(bed.path("certs/app-key.pem").exists());
}

#[test]
fn a_closed_pipe_does_not_hide_that_doctor_failed() {
    let bed = TestBed::new();
    bed.fake.script(|_| Action::Close);
    let output = run(&bed, &["--timeout=300ms", "doctor", "--seconds=0"], closed_pipe());
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

#[test]
fn a_closed_standard_error_keeps_the_exit_code() {
    let bed = TestBed::new();
    for (arguments, code) in [(&["get", "missing"][..], 3), (&["export", "keys.jsonl"], 0)] {
        let status = kvctl(&bed, arguments).stderr(closed_pipe()).status().unwrap();
        assert_eq!(status.code(), Some(code), "{arguments:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_full_disk_is_reported_and_cert_can_be_repeated() {
    let bed = TestBed::new();
    let cert = ["cert", "client", "app", "--dir=certs"];
    for command in [&cert[..], &["doctor", "--seconds=0"]] {
        let output = run(&bed, command, std::fs::File::create("/dev/full").unwrap());
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(stderr.contains("cannot write to standard output"), "{stderr}");
    }
    let output = run(&bed, &cert, Stdio::null());
    assert!(output.status.success(), "{output:?}");
}
