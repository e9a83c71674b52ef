//! Runs `kvctl` like an operator, and checks its exit codes and its output.

use std::process::Output;
use std::time::{Duration, Instant};

use kv_client::protocol::{MemberRole, NodeStatus, Role};

use crate::cluster::{Cluster, Node, eventually, kvctl};

/// The exit code, the output and the duration of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
    pub(crate) elapsed: Duration,
}

impl CommandOutput {
    pub(crate) fn new(output: Output, elapsed: Duration) -> Self {
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("the output is UTF-8");
        Self { code: output.status.code(), out: text(output.stdout), err: text(output.stderr), elapsed }
    }

    #[track_caller]
    pub(crate) fn succeeds(self) -> Self {
        assert_eq!(self.code, Some(0), "{self:?}");
        self
    }

    /// Asserts the exit code, and that stderr contains all `phrases`.
    #[track_caller]
    pub(crate) fn fails(self, code: i32, phrases: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        for phrase in phrases {
            assert!(self.err.contains(phrase), "{phrase:?} is missing: {self:?}");
        }
    }

    /// Asserts that a write was retried until it timed out, and that stderr contains all `phrases`. Also accepts
    /// "outcome unknown" (exit code 6), because the timeout can expire while a retry is in flight.
    #[track_caller]
    pub(crate) fn times_out(self, phrases: &[&str]) {
        assert!(self.err.contains("no answer within"), "{self:?}");
        let code = if self.err.contains("outcome unknown: ") { 6 } else { 5 };
        self.fails(code, phrases);
    }
}

impl Cluster {
    /// Runs `kvctl` with the running nodes as its endpoints.
    pub(crate) async fn kvctl(&self, arguments: &[&str]) -> CommandOutput {
        let running = self.nodes.iter().filter(|node| node.is_running());
        let endpoints: Vec<_> = running.map(|node| node.client.as_str()).collect();
        let mut command = kvctl();
        command.args(["-e", &endpoints.join(",")]).args(arguments);
        if !arguments.contains(&"--timeout") {
            command.args(["--timeout", "20s"]);
        }
        let began = Instant::now();
        let output = tokio::task::spawn_blocking(move || command.output().expect("kvctl starts"));
        CommandOutput::new(output.await.expect("it ends"), began.elapsed())
    }

    /// Runs `kvctl member add` for a running node.
    pub(crate) async fn add_member(&self, at: usize, flags: &[&str]) -> CommandOutput {
        let Node { name, client, peer, .. } = &self.nodes[at];
        let arguments = ["member", "add", name, "--peer", peer, "--client", client];
        self.kvctl(&[&arguments, flags].concat()).await
    }

    /// Returns the status of the leader, which also contains all members.
    pub(crate) async fn leader_status(&self) -> NodeStatus {
        let leader = self.leader().await;
        self.nodes[leader].wait_for_status().await
    }

    /// Waits until no membership change is in progress, and returns the names of the voters in alphabetical
    /// order.
    pub(crate) async fn voters(&self) -> Vec<String> {
        eventually("a configuration that is not joint", async || {
            let leader = self.nodes[self.leader().await].status().await?;
            let settled =
                |role| matches!(role, MemberRole::Voter | MemberRole::Learner | MemberRole::Promotable);
            if leader.role != Role::Leader || !leader.members.iter().all(|member| settled(member.role)) {
                return None;
            }
            let voters = leader.members.into_iter().filter(|member| member.voter);
            let mut names: Vec<_> = voters.map(|member| member.name).collect();
            names.sort();
            Some(names)
        })
        .await
    }
}

#[tokio::test]
async fn doctor_reports_differing_token_ttls() {
    let mut cluster = Cluster::plan(2, &[]);
    cluster.nodes[1].add_flags(&["--token-ttl", "5m"]);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.leader().await;
    let doctor = cluster.kvctl(&["doctor", "--seconds", "0"]).await;
    assert!(doctor.out.contains("--token-ttl differs") && doctor.out.contains("5m on n2"), "{doctor:?}");
}
