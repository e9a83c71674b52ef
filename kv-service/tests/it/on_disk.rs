//! Tests that the `on_disk` example survives killed processes. Set `KV_KILLS=100` for a longer run.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::cluster::{eventually, free_addresses};

const KEYS: u64 = 50;

/// The processes' directories and addresses. The first three addresses are the initial members.
struct TestSite {
    dir: TempDir,
    addresses: Vec<String>,
}

impl TestSite {
    fn new(count: usize) -> Self {
        Self { dir: tempfile::tempdir().expect("a temporary directory"), addresses: free_addresses(count) }
    }
}

struct Process {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Process {
    fn start(site: &TestSite, at: usize) -> Self {
        let log = File::options().create(true).append(true).open(site.dir.path().join(format!("{at}.log")));
        let mut command = Command::new(crate::example::binary_path("on_disk"));
        command
            .arg(site.dir.path().join(at.to_string()))
            .args([&site.addresses[at], &site.addresses[..site.addresses.len().min(3)].join(",")]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log.expect("a file for the log"));
        let mut child = command.kill_on_drop(true).spawn().expect("the example starts");
        let (input, output) = child.stdin.take().zip(child.stdout.take()).expect("both are pipes");
        Self { child, input, output: BufReader::new(output).lines() }
    }

    /// Returns `None` if the process has ended.
    async fn request(&mut self, line: &str) -> Option<String> {
        self.input.write_all(format!("{line}\n").as_bytes()).await.ok()?;
        self.output.next_line().await.ok()?
    }

    /// Returns the text of each key.
    async fn texts(&mut self) -> Vec<String> {
        let mut texts = Vec::new();
        while texts.len() < KEYS as usize {
            let response = self.request(&format!("get {}", texts.len())).await.expect("the process runs");
            texts.push(
                response
                    .strip_prefix("Ok(")
                    .and_then(|text| text.strip_suffix(')'))
                    .expect(&response)
                    .to_owned(),
            );
        }
        texts
    }
}

fn log(site: &TestSite, at: usize) -> String {
    fs::read_to_string(site.dir.path().join(format!("{at}.log"))).expect("the process has started")
}

/// Appends unique numbers until `kills` is closed. Returns the process, and the response for each number.
async fn load(
    site: &TestSite,
    at: usize,
    mut kills: mpsc::Receiver<()>,
    count: &Cell<u64>,
) -> (Process, BTreeMap<u64, String>) {
    let (mut process, mut responses) = (Process::start(site, at), BTreeMap::new());
    for number in (at as u64..).step_by(3) {
        let line = format!("append {} {number},", number % KEYS);
        tokio::select! {
            response = process.request(&line) => {
                let response = response.unwrap_or_else(|| panic!("process {at} has ended: {}", log(site, at)));
                count.set(count.get() + u64::from(response.starts_with("Ok")));
                responses.insert(number, response);
            }
            kill = kills.recv() => {
                process.child.kill().await.expect("the process runs");
                process = Process::start(site, at);
                responses.insert(number, "Err(Unknown)".to_owned());
                if kill.is_none() {
                    break;
                }
            }
        }
    }
    (process, responses)
}

#[tokio::test]
#[ignore = "slow"]
async fn each_command_is_applied_once_although_the_processes_are_killed() {
    let kills = std::env::var("KV_KILLS").map_or(6, |kills| kills.parse().unwrap());
    let (site, count) = (TestSite::new(4), Cell::new(0));
    let (killers, victims): (Vec<_>, Vec<_>) = (0..3).map(|_| mpsc::channel(1)).unzip();
    let nemesis = async {
        for _ in 0..kills {
            let enough = count.get() + 60;
            eventually("more commands", async || (count.get() >= enough).then_some(())).await;
            sleep(Duration::from_micros(rand::random_range(0..20_000))).await;
            killers[rand::random_range(0..3)].send(()).await.unwrap();
        }
        drop(killers);
    };
    let loads = victims.into_iter().enumerate().map(|(at, kills)| load(&site, at, kills, &count));
    let (mut processes, responses): (Vec<_>, Vec<_>) =
        tokio::join!(join_all(loads), nemesis).0.into_iter().unzip();

    let texts = processes[0].texts().await;
    let numbers: Vec<u64> =
        texts.iter().flat_map(|text| text.split_terminator(',')).flat_map(str::parse).collect();
    let applied: BTreeSet<_> = numbers.iter().collect();
    assert_eq!(applied.len(), numbers.len(), "a command is applied twice");
    for (number, response) in responses.iter().flatten().filter(|(_, response)| *response != "Err(Unknown)") {
        assert_eq!(applied.contains(number), response.starts_with("Ok"), "{number}: {response}");
    }

    // Write enough to compact each log, so that the new member needs a snapshot.
    for number in 0..200 {
        let response =
            processes[0].request(&format!("append filler{} {}", number, "x".repeat(8 << 10))).await.unwrap();
        assert!(response.starts_with("Ok"), "{response}");
    }
    processes.push(Process::start(&site, 3));
    let added = processes[1].request(&format!("add {}", site.addresses[3])).await.unwrap();
    assert!(added.starts_with("Ok"), "{added}");
    for process in &mut processes {
        assert!(process.texts().await == texts);
    }
    assert!(log(&site, 3).contains("loading the snapshot"), "{}", log(&site, 3));

    let before = log(&site, 3);
    processes[3].child.kill().await.unwrap();
    assert!(Process::start(&site, 3).texts().await == texts);
    assert_eq!(log(&site, 3), before, "a restart loads no snapshot");
    println!("{kills} kills and {} commands", numbers.len());
}

#[tokio::test]
async fn a_database_without_its_log_is_refused_and_a_log_without_its_database_rebuilds_it() {
    let site = TestSite::new(1);
    let mut process = Process::start(&site, 0);
    assert_eq!(process.request("append key text").await.unwrap(), "Ok(4)");
    process.child.kill().await.unwrap();
    let [raft, database, moved] = ["0/raft", "0/texts.redb", "away"].map(|name| site.dir.path().join(name));
    fs::rename(&raft, &moved).unwrap();
    assert!(!Process::start(&site, 0).child.wait().await.unwrap().success());
    assert!(log(&site, 0).contains("Start with the log that belongs to this state"), "{}", log(&site, 0));
    fs::remove_dir_all(&raft)
        .and_then(|()| fs::rename(&moved, &raft))
        .and_then(|()| fs::remove_file(database))
        .unwrap();
    assert_eq!(Process::start(&site, 0).request("get key").await.unwrap(), "Ok(text)");
}
