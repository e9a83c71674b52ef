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
    /// The terminal output that `wait_for` has not consumed yet.
    unread: String,
}

impl Terminal {
    /// Starts a shell that stores its history in the directory `state_dir`.
    fn open(cluster: &Cluster, state_dir: &Path) -> Self {
        let kvctl = kvctl();
        // Without `exec`, `sh` would keep running as the parent of `kvctl`. It would also receive Ctrl-C, and
        // exit with code 130.
        let command = format!("exec {} -e {} shell", kvctl.get_program().display(), cluster.nodes[0].client);
        let mut script = Command::new(crate::testkit::programs::require("script"));
        script.args(["--quiet", "--return", "--command", &command, "/dev/null"]);
        script.env("SHELL", "/bin/sh").env("TERM", "xterm");
        script.env("XDG_STATE_HOME", state_dir).env_remove("KV_ENDPOINTS");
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

    fn send_keys(&mut self, keys: &str) {
        let stdin = self.script.stdin.as_mut().expect("it is piped");
        stdin.write_all(keys.as_bytes()).expect("the terminal is open");
    }

    /// Waits until the terminal shows `text`. Returns the output before `text`.
    async fn wait_for(&mut self, text: &str) -> String {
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

    async fn wait_for_prompt(&mut self, cluster: &Cluster) {
        self.wait_for(&format!("{}> ", cluster.nodes[0].client)).await;
    }

    /// Waits until the shell ends, and returns its exit code.
    async fn wait_for_exit(mut self) -> Option<i32> {
        eventually("the shell to exit", async || self.script.try_wait().expect("a child of this test"))
            .await
            .code()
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
#[ignore = "needs script"]
async fn tab_completes_keys_and_ctrl_c_ends_a_command_but_not_the_shell() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let client = cluster.client();
    client.put("greeting of today", "hello world").await.unwrap();
    let mut terminal = Terminal::open(&cluster, cluster.scratch());
    terminal.wait_for_prompt(&cluster).await;
    terminal.send_keys("ge\tgreet\t\r");
    terminal.wait_for("\nhello world\r\n").await;

    terminal.send_keys("watch --prefix '' --rev 1\r");
    terminal.wait_for("put     greeting of today  hello world\r\n").await;
    client.put("other", "news").await.unwrap();
    terminal.wait_for("put     other  news\r\n").await;
    terminal.send_keys("\x03");
    terminal.wait_for(" [130]> ").await;
    terminal.send_keys("not this line");
    terminal.wait_for("not this line").await;
    terminal.send_keys("\x03");
    terminal.wait_for(" [130]> ").await;
    terminal.send_keys("get other\r");
    terminal.wait_for("\nnews\r\n").await;
    terminal.wait_for_prompt(&cluster).await;
    terminal.send_keys("\x04");
    assert_eq!(terminal.wait_for_exit().await, Some(0));
}

#[tokio::test]
#[ignore = "needs script"]
async fn shells_share_a_history_that_only_the_user_can_read() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let mut terminals = [(); 2].map(|()| Terminal::open(&cluster, cluster.scratch()));
    for terminal in &mut terminals {
        terminal.wait_for_prompt(&cluster).await;
    }
    for (number, terminal) in terminals.iter_mut().enumerate() {
        terminal.send_keys(&format!("incr n # {number}\r put password secret\r"));
        terminal.wait_for("\nrevision ").await;
    }
    let file = cluster.scratch().join("kvctl/history");
    let history = fs::read_to_string(&file).unwrap();
    assert!(history.contains("incr n # 0") && history.contains("incr n # 1"), "{history}");
    assert!(!history.contains("secret"), "{history}");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    // In a new shell, the Up key recalls the last command that the other shells have saved.
    let mut terminal = Terminal::open(&cluster, cluster.scratch());
    terminal.wait_for_prompt(&cluster).await;
    terminal.send_keys("\x1b[A\r");
    terminal.wait_for("\n3\r\n").await;
    for mut terminal in terminals.into_iter().chain([terminal]) {
        terminal.send_keys("exit\r");
        assert_eq!(terminal.wait_for_exit().await, Some(0));
    }
}

#[tokio::test]
#[ignore = "needs script"]
async fn a_terminated_shell_restores_the_terminal() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let mut terminal = Terminal::open(&cluster, cluster.scratch());
    terminal.wait_for_prompt(&cluster).await;
    terminal.send_keys("lock job -- sh -c 'echo I am $PPID.'\r");
    terminal.wait_for("\nI am ").await;
    let pid = terminal.wait_for(".\r\n").await.parse().unwrap();
    terminal.wait_for_prompt(&cluster).await;
    kill_process(Pid::from_raw(pid).unwrap(), Signal::TERM).unwrap();
    // This escape sequence turns off bracketed paste mode.
    terminal.wait_for("\x1b[?2004l").await;
    assert_eq!(terminal.wait_for_exit().await, Some(143));
}
