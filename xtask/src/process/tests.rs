use std::process::{Child, Command};

use super::*;

fn sleeper() -> Child {
    Command::new("sleep").arg("60").spawn().unwrap()
}

#[test]
fn stat_parsing_allows_parentheses_in_the_process_name() {
    let text = "4101 (a b) (c)) S 1 4101 4101 0 -1 4194560 900 0 0 0 150 25 0 0 20 0 6 0 88123 1 2 3";
    assert_eq!(Stat::parse(text), Some(Stat { state: 'S', cpu_ticks: 175, threads: 6, start_time: 88123 }));
    assert_eq!(Stat::parse("4101 (kvd) S 1"), None);
}

#[test]
fn a_zombie_with_live_threads_has_not_exited() {
    let zombie = Stat { state: 'Z', cpu_ticks: 0, threads: 1, start_time: 0 };
    assert!(zombie.has_exited());
    assert!(!Stat { threads: 2, ..zombie }.has_exited());
}

#[test]
fn a_reused_pid_is_not_signalled() {
    let mut child = sleeper();
    let process = Process::from_pid(child.id()).unwrap();
    let same_pid = Process { start_time: process.start_time + 1, ..process };
    assert!(process.is_running());
    assert!(!same_pid.is_running());
    assert!(!same_pid.signal(Signal::KILL).unwrap());
    assert_eq!(same_pid.terminate(Duration::ZERO).unwrap(), StopOutcome::NotRunning);
    assert!(process.is_running());
    assert!(process.kill().unwrap());
    child.wait().unwrap();
}

#[test]
fn an_unreaped_zombie_is_not_running() {
    let mut child = sleeper();
    let process = Process::from_pid(child.id()).unwrap();
    child.kill().unwrap();
    assert!(process.wait_for_exit(Duration::from_secs(10)));
    child.wait().unwrap();
}

#[test]
fn a_frozen_process_is_detected_and_can_be_terminated() {
    let mut child = sleeper();
    let process = Process::from_pid(child.id()).unwrap();
    assert!(process.signal(Signal::STOP).unwrap());
    let deadline = Instant::now() + Duration::from_secs(10);
    while !process.is_frozen() && Instant::now() < deadline {
        thread::yield_now();
    }
    assert!(process.is_frozen());
    assert_eq!(process.terminate(Duration::from_secs(10)).unwrap(), StopOutcome::Terminated);
    child.wait().unwrap();
}

#[test]
fn a_process_that_ignores_sigterm_is_killed() {
    let script = "trap '' TERM; echo ready; while :; do sleep 0.1; done";
    let mut child =
        Command::new("sh").args(["-c", script]).stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut ready = String::new();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(child.stdout.take().unwrap()), &mut ready)
        .unwrap();
    let process = Process::from_pid(child.id()).unwrap();
    assert_eq!(process.terminate(Duration::from_millis(200)).unwrap(), StopOutcome::Killed);
    child.wait().unwrap();
}

#[test]
fn the_cpu_time_of_a_busy_process_grows() {
    let current = Process::from_pid(std::process::id()).unwrap();
    let before = current.cpu_time().unwrap();
    let deadline = Instant::now() + Duration::from_secs(20);
    while current.cpu_time().unwrap() == before {
        assert!(Instant::now() < deadline, "no CPU time in 20 s of work");
    }
}
