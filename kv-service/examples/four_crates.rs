//! Replicates a set of numbers with raft-core, raft-log, raft-net and raft-snapshot, without `kv_service::replica`.
//! The program starts itself three times, sends requests to these processes, and kills the leader.
//! Run it with `cargo run -p kv-service --example four_crates`

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::driver::{Parts, SnapshotPolicy};
use raft_core::fs::StdFs;
use raft_core::node::{self, Consistency, NodeHandle};
use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::storage::SnapshotStore;
use raft_core::{Block, EntryId, EntryKind, NodeId};
use raft_log::{LogOptions, LogThread};
use raft_net::connector::{PeerConnector, TcpListener};
use raft_net::{Local, NetTransport};
use raft_snapshot::{SnapshotFiles, SnapshotThread};

type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

/// Each command inserts numbers. A repeated command changes nothing, so the caller can retry after any error.
#[derive(Clone, Default)]
struct Numbers(BTreeSet<u8>);

impl StateMachine for Numbers {
    type Reply = ();

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<()>) -> Result<(), ApplyError> {
        for entry in batch.iter().flat_map(Block::entries) {
            if entry.kind == EntryKind::Normal {
                self.0.extend(entry.payload);
            }
            replies.push(());
        }
        Ok(())
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        self.0 = BufReader::new(reader).bytes().collect::<io::Result<_>>()?;
        Ok(())
    }
}

impl SnapshotView for Numbers {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&Vec::from_iter(self.0.clone()))
    }
}

/// Runs a node. Prints `ID@ADDRESS`, and then answers each line of the input until the input ends.
#[tokio::main]
async fn serve(dir: &Path) -> Result<()> {
    let ((sinks, events), log_dir) = (node::channels(), dir.join("log"));
    let log_options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    if raft_log::identify(&log_dir, StdFs)?.is_none() {
        // A new directory gets a new id, because the node does not know the votes of an earlier directory.
        let id = NodeId::new(rand::random_range(1..u64::MAX)).expect("not zero");
        raft_log::create(&log_dir, StdFs, &log_options, id)?;
    }
    // The snapshots come first, because log recovery needs the last entry of the newest one.
    let (files, _) = SnapshotFiles::open(&dir.join("snapshots"), StdFs, Default::default(), sinks.snapshots)?;
    let newest = files.latest().map_or(EntryId::ZERO, |info| info.meta.last);
    let (log, opened) = raft_log::open(&log_dir, StdFs, &log_options, newest, sinks.log)?;
    // A real node needs a fixed address, so that its peers find it after a restart.
    let listener = Box::new(TcpListener::bind_for_peers("127.0.0.1:0").await?);
    let address = listener.local_addr()?.to_string();
    let local = Local {
        node_id: opened.node_id,
        name: address.clone(),
        peer_address: address.clone(),
        client_address: String::new(),
        cluster_id: opened.recovered.hard_state.cluster_id,
        join: Vec::new(),
    };
    let connector = Arc::new(PeerConnector);
    let parts = Parts {
        id: opened.node_id,
        options: raft_core::Options::default(),
        policy: SnapshotPolicy::default(),
        seed: rand::random(),
        recovered: opened.recovered,
        log: LogThread::spawn(log)?,
        transport: NetTransport::start(local, Default::default(), connector, listener, sinks.transport),
        snapshots: SnapshotThread::spawn(files)?,
        state_machine: Numbers::default(),
    };
    let (node, task) = node::start(parts, events)?;
    println!("{}@{address}", opened.node_id.get());
    for line in io::stdin().lines() {
        let answer = tokio::time::timeout(Duration::from_secs(10), answer(&node, &line?)).await;
        let answer = answer.unwrap_or_else(|late| Err(late.into()));
        println!("{}", answer.unwrap_or_else(|why| format!("error: {why}")));
    }
    node.shutdown().await;
    Ok(task.await??)
}

async fn answer(node: &NodeHandle<Numbers>, request: &str) -> Result<String> {
    match request.split_once(' ') {
        Some(("create", members)) => {
            let members =
                members.split(' ').map(member).collect::<Option<_>>().ok_or("expected ID@ADDRESS")?;
            Ok(node.initialize(Configuration::new(1, members)?).await?.to_string())
        }
        Some(("insert", number)) => Ok(node.propose(vec![number.parse::<u8>()?]).await?.id.to_string()),
        _ => Ok(node.read(Consistency::Linearizable, |numbers| format!("{:?}", numbers.0)).await?),
    }
}

fn member(text: &str) -> Option<Member> {
    let (id, address) = text.split_once('@')?;
    let (id, role) = (NodeId::new(id.parse().ok()?)?, MemberRole::Voter);
    let (name, peer_address, client_address) = (address.into(), address.into(), String::new());
    Some(Member { id, role, newest_version: 1, name, peer_address, client_address })
}

/// The process of a node. Dropping it kills the process. If the parent is killed, the end of the input stops it.
struct Process(Child, io::Lines<BufReader<ChildStdout>>);

impl Process {
    fn start(dir: &Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut child = command.arg(dir).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(Self(child, output.lines()))
    }

    fn line(&mut self) -> Result<String> {
        Ok(self.1.next().ok_or("a node has exited")??)
    }

    fn ask(&mut self, request: &str) -> Result<String> {
        writeln!(self.0.stdin.as_mut().expect("it is piped"), "{request}")?;
        self.line()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Asks the processes in turn until one succeeds. Returns its position and its answer.
fn retry(processes: &mut [Process], request: &str) -> Result<(usize, String)> {
    let (start, mut at) = (Instant::now(), 0);
    loop {
        match processes[at].ask(request)? {
            answer if !answer.starts_with("error") => return Ok((at, answer)),
            answer if start.elapsed() > Duration::from_secs(60) => return Err(answer.into()),
            _ => std::thread::sleep(Duration::from_millis(20)),
        }
        at = (at + 1) % processes.len();
    }
}

fn check(processes: &mut [Process], expected: &str) -> Result<()> {
    for process in processes.chunks_mut(1) {
        assert_eq!(retry(process, "read")?.1, expected);
    }
    println!("{} processes read {expected}", processes.len());
    Ok(())
}

fn main() -> Result<()> {
    if let Some(dir) = std::env::args_os().nth(1) {
        return serve(dir.as_ref());
    }
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?];
    let mut processes = dirs.iter().map(|dir| Process::start(dir.path())).collect::<Result<Vec<_>>>()?;
    let members = processes.iter_mut().map(Process::line).collect::<Result<Vec<_>>>()?;
    // Exactly one node creates the cluster. If it does not learn the outcome, the next request shows it.
    processes[0].ask(&format!("create {}", members.join(" ")))?;
    let mut leader = 0;
    for number in 1..=3 {
        (leader, _) = retry(&mut processes, &format!("insert {number}"))?;
    }
    check(&mut processes, "{1, 2, 3}")?;
    drop(processes.remove(leader));
    println!("the leader is killed");
    retry(&mut processes, "insert 4")?;
    check(&mut processes, "{1, 2, 3, 4}")
}
