//! Slows down the disk, the CPU or the network of one node. Each function returns a guard,
//! and dropping the guard ends the fault.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::Node;

/// Delays each WAL fsync of a node. Returns `None` if `strace` is missing, or may not attach to the node.
pub(crate) async fn disk(node: &Node, delay: Duration) -> Option<Child> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).expect("the node runs");
    let is_log = |thread: &std::fs::DirEntry| {
        std::fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"raft-log\n")
    };
    let thread = threads.flatten().find(is_log).expect("the log has a thread").file_name();
    let inject = format!("--inject=fdatasync:delay_enter={}", delay.as_micros());
    let Some(strace) = crate::testkit::programs::find("strace") else {
        eprintln!("SKIPPED: missing program: strace");
        return None;
    };
    let mut strace = Command::new(strace);
    strace.args(["-o", "/dev/null", "--trace=fdatasync", &inject, "-p"]).arg(thread);
    let mut first_line = String::new();
    if let Ok(mut strace) = strace.stderr(Stdio::piped()).kill_on_drop(true).spawn()
        && BufReader::new(strace.stderr.as_mut()?).read_line(&mut first_line).await.is_ok()
        && first_line.contains("attached")
    {
        return Some(strace);
    }
    eprintln!("SKIPPED: a slow disk needs the permission to use strace. {first_line}");
    None
}

/// Lets a node run for only a small part of the time, like a low CPU limit of a container.
pub(crate) fn cpu(node: &Node) -> JoinSet<()> {
    let pid = Pid::from_raw(node.pid().cast_signed()).expect("pids are not 0");
    JoinSet::from_iter([async move {
        for (signal, millis) in [(Signal::STOP, 200), (Signal::CONT, 10)].into_iter().cycle() {
            _ = kill_process(pid, signal);
            sleep(Duration::from_millis(millis)).await;
        }
    }])
}

/// Proxies the connections of `listener` to `target`. Delays only the bytes that are sent to `target`.
pub(crate) fn network(listener: TcpListener, target: String, delay: Duration) -> JoinSet<()> {
    JoinSet::from_iter([async move {
        let mut tasks = JoinSet::new();
        while let Ok((caller, _)) = listener.accept().await {
            let Ok(node) = TcpStream::connect(&target).await else { continue };
            let ((mut requests, mut caller), (mut responses, mut node)) =
                (caller.into_split(), node.into_split());
            let (delay_tx, mut delay_rx) = mpsc::unbounded_channel();
            tasks.spawn(async move { drop(tokio::io::copy(&mut responses, &mut caller).await) });
            tasks.spawn(async move {
                let mut bytes = [0; 4096];
                while let Ok(length @ 1..) = requests.read(&mut bytes).await {
                    drop(delay_tx.send((Instant::now() + delay, bytes[..length].to_vec())));
                }
            });
            tasks.spawn(async move {
                while let Some((deliver_at, bytes)) = delay_rx.recv().await {
                    sleep_until(deliver_at).await;
                    drop(node.write_all(&bytes).await);
                }
            });
        }
    }])
}
