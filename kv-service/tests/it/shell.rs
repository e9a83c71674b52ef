//! Tests `kvctl shell` with a script as its input, and in a terminal.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::{fs, thread};

use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::{Cluster, eventually, kvctl};

/// A `kvctl shell` in a terminal. The program `script` creates the terminal.
struct Terminal {
    script: Child,
    output: Receiver<Vec<u8>>,
    /// The terminal output that `shows` has not consumed yet.
    unread: String,
}

impl Terminal {
    /// Starts a shell that stores its history in the directory `state`.
    fn open(cluster: &Cluster, state: &Path) -> Self {
        let kvctl = kvctl();
        // Without `exec`, `sh` would keep running as the parent of `kvctl`. It would also receive Ctrl-C, and
        // exit with code 130.
        let command = format!("exec {} -e {} shell", kvctl.get_program().display(), cluster.nodes[0].client);
        let mut script = Command::new(crate::testkit::programs::require("script"));
        script.args(["--quiet", "--return", "--command", &command, "/dev/null"]);
        script.env("SHELL", "/bin/sh").env("TERM", "xterm");
        script.env("XDG_STATE_HOME", state).env_remove("KV_ENDPOINTS");
        let mut script =
            script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("util-linux is installed");
        let mut stdout = script.stdout.take().expect("it is piped");
        let (sender, output) = channel();
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(read @ 1..) = stdout.read(&mut buffer) {
                _ = sender.send(buffer[..read].to_vec());
            }
        });
        Self { script, output, unread: String::new() }
    }

    fn enter(&mut self, keys: &str) {
        let stdin = self.script.stdin.as_mut().expect("it is piped");
        stdin.write_all(keys.as_bytes()).expect("the terminal is open");
    }

    /// Waits until the terminal shows `text`. Returns the output before `text`.
    async fn shows(&mut self, text: &str) -> String {
        let what = format!("{text:?} in the terminal");
        let before = eventually(&what, async || {
            self.unread
                .extend(self.output.try_iter().map(|read| String::from_utf8_lossy(&read).into_owned()));
            let before = self.unread.split_once(text)?.0.to_owned();
            self.unread.drain(..before.len() + text.len());
            Some(before)
        });
        before.await
    }

    /// Waits until the terminal shows the prompt of the shell.
    async fn is_ready(&mut self, cluster: &Cluster) {
        self.shows(&format!("{}> ", cluster.nodes[0].client)).await;
    }

    /// Waits until the shell ends, and returns its exit code.
    async fn ended(mut self) -> Option<i32> {
        eventually("its end", async || self.script.try_wait().expect("a child of this test")).await.code()
    }
}

#[tokio::test]
async fn a_script_changes_and_reads_a_real_cluster() {
    let cluster = Cluster::start(3);
    cluster.leader().await;
    let mut shell = kvctl();
    let endpoints: Vec<_> = cluster.nodes.iter().map(|node| node.client.as_str()).collect();
    shell.args(["--endpoints", &endpoints.join(","), "shell"]);
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // `cat` runs as a command of the script. It must not read the next lines of the script as its
    // input.
    let script = "put a 1\nlock job -- cat\nincr a\nget a\nget missing\nput a 3";
    shell.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
    let output = shell.wait_with_output().unwrap();
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(3), &b"2\n2\n"[..]), "{output:?}");
}

#[tokio::test]
async fn tab_completes_keys_and_ctrl_c_ends_a_command_but_not_the_shell() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let client = cluster.client();
    client.put("greeting of today", "hello world").await.unwrap();
    let mut terminal = Terminal::open(&cluster, cluster.scratch());
    terminal.is_ready(&cluster).await;
    terminal.enter("ge\tgreet\t\r");
    terminal.shows("\nhello world\r\n").await;

    terminal.enter("watch --prefix '' --rev 1\r");
    terminal.shows("put     greeting of today  hello world\r\n").await;
    client.put("other", "news").await.unwrap();
    terminal.shows("put     other  news\r\n").await;
    terminal.enter("\x03");
    terminal.shows(" [130]> ").await;
    terminal.enter("not this line");
    terminal.shows("not this line").await;
    terminal.enter("\x03");
    terminal.shows(" [130]> ").await;
    terminal.enter("get other\r");
    terminal.shows("\nnews\r\n").await;
    terminal.is_ready(&cluster).await;
    terminal.enter("\x04");
    assert_eq!(terminal.ended().await, Some(0));
}

#[tokio::test]
async fn shells_share_a_history_that_only_the_user_can_read() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let mut terminals = [(); 2].map(|()| Terminal::open(&cluster, cluster.scratch()));
    for terminal in &mut terminals {
        terminal.is_ready(&cluster).await;
    }
    for (number, terminal) in terminals.iter_mut().enumerate() {
        terminal.enter(&format!("incr n # {number}\r put password secret\r"));
        terminal.shows("\nrevision ").await;
    }
    let file = cluster.scratch().join("kvctl/history");
    let history = fs::read_to_string(&file).unwrap();
    assert!(history.contains("incr n # 0") && history.contains("incr n # 1"), "{history}");
    assert!(!history.contains("secret"), "{history}");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    // In a new shell, the Up key recalls the last command that the other shells have saved.
    let mut terminal = Terminal::open(&cluster, cluster.scratch());
    terminal.is_ready(&cluster).await;
    terminal.enter("\x1b[A\r");
    terminal.shows("\n3\r\n").await;
    for mut terminal in terminals.into_iter().chain([terminal]) {
        terminal.enter("exit\r");
        assert_eq!(terminal.ended().await, Some(0));
    }
}

#[tokio::test]
async fn a_terminated_shell_restores_the_terminal() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let mut terminal = Terminal::open(&cluster, cluster.scratch());
    terminal.is_ready(&cluster).await;
    terminal.enter("lock job -- sh -c 'echo I am $PPID.'\r");
    terminal.shows("\nI am ").await;
    let id = terminal.shows(".\r\n").await.parse().unwrap();
    terminal.is_ready(&cluster).await;
    kill_process(Pid::from_raw(id).unwrap(), Signal::TERM).unwrap();
    terminal.shows("\x1b[?2004l").await;
    assert_eq!(terminal.ended().await, Some(143));
}
