//! Tests the recovery after two of three nodes are lost permanently. The third node becomes the
//! only member of a new cluster, and other nodes then join this cluster.

use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use crate::cluster::{Cluster, Node, kvd};
use crate::load::Load;
use crate::operator::CommandOutput;
use crate::startup_errors::{assert_contains, assert_start_fails};

/// Runs `kvd recover` with an empty input, so that the command receives no confirmation.
pub(crate) fn recover(node: &Node, flags: &[&str]) -> CommandOutput {
    let began = Instant::now();
    let mut command = recover_command(node, flags);
    CommandOutput::new(command.stdin(Stdio::null()).output().expect("kvd starts"), began.elapsed())
}

fn recover_command(node: &Node, flags: &[&str]) -> Command {
    let mut command = kvd();
    command.args(["recover", "--dir"]).arg(&node.dir).args(flags);
    command
}

fn entries(node: &Node) -> Vec<u8> {
    let listed = kvd().args(["inspect", "log", "--entries"]).arg(&node.dir).output().expect("kvd starts");
    assert!(listed.status.success() && !listed.stdout.is_empty(), "{listed:?}");
    listed.stdout
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_survivor_continues_alone_and_the_others_return_with_empty_directories() {
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    // A client accepts only the first cluster id that it sees. The recovery changes the id, so the calls of
    // the writers in `load` fail afterwards.
    let load = Load::with_timeout(&cluster, Duration::from_secs(2));
    load.wait_for_writes(500).await;
    // The test uses the leader as the survivor, because the leader has applied all acknowledged
    // writes.
    let survivor = cluster.leader().await;
    let others = [(survivor + 1) % 3, (survivor + 2) % 3];
    let before = cluster.nodes[survivor].wait_for_status().await;
    others.iter().for_each(|&at| cluster.nodes[at].kill());
    let began = Instant::now();
    recover(&cluster.nodes[survivor], &["--yes"]).fails(1, &["in use by another process"]);
    cluster.nodes[survivor].kill();

    let unconfirmed = recover(&cluster.nodes[survivor], &[]);
    assert_eq!(unconfirmed.code, Some(4), "{unconfirmed:?}");
    let phrases = [&before.node_id, before.cluster_id.as_ref().unwrap(), "are lost", "nothing was changed"];
    assert_contains(&unconfirmed.out, &phrases.map(|text| text as &str));
    let recovery = recover(&cluster.nodes[survivor], &["--yes"]).succeeds();
    for at in others {
        let Node { name, peer, client, .. } = &cluster.nodes[at];
        assert_contains(
            &recovery.out,
            &[&format!(
                "kvctl -e {} member add {name} --peer {peer} --client {client}",
                before.client_address
            )],
        );
    }
    recover(&cluster.nodes[survivor], &["--yes"]).fails(1, &["only voter", "just start it"]);
    // One lost node returns with its old data. The survivor must still be able to serve requests.
    let behind = others[1];
    cluster.nodes[behind].start();
    cluster.nodes[behind].wait_for_status().await;
    cluster.nodes[survivor].start();
    cluster.nodes[survivor].wait_for_log("the peer still belongs to the old cluster").await;
    cluster.nodes[survivor].direct_client().put(b"key", b"alone").await.unwrap();
    println!("alone again after {:.1?}", began.elapsed());
    let after = cluster.nodes[survivor].wait_for_status().await;
    assert!(after.cluster_id != before.cluster_id && after.term > before.term && after.members.len() == 1);
    cluster.nodes[behind].wait_for_log("this node's cluster was replaced").await;
    assert_eq!(cluster.nodes[behind].wait_for_exit().await.code(), Some(1));
    let written = load.check(&cluster).await;
    println!("{written} tokens acknowledged");

    // With its old data directory, a lost member must refuse to start, and print the commands with which it can
    // join the new cluster.
    let stale = &mut cluster.nodes[others[0]];
    let expected = entries(stale);
    stale.start();
    assert_eq!((stale.wait_for_exit().await.code(), entries(stale)), (Some(1), expected));
    assert_contains(&assert_start_fails(stale), &["this node's cluster was replaced"]);
    let last_line = stale.log().lines().last().unwrap().to_owned();
    assert_contains(
        &last_line,
        &[before.cluster_id.as_ref().unwrap(), after.cluster_id.as_ref().unwrap(), "kvctl member add"],
    );
    for at in others {
        fs::remove_dir_all(&cluster.nodes[at].dir).unwrap();
        cluster.nodes[at].start();
        cluster.add_member(at, &[]).await.succeeds();
    }
    assert_eq!(cluster.voters().await, ["n1", "n2", "n3"]);
    cluster.client().put(b"key", b"whole again").await.unwrap();
    cluster.settle().await;
}

/// The surviving node joined the cluster later, so it is missing from the `--join` lists of the initial
/// members. If those members restarted with empty directories and their old flags, they would form a separate
/// cluster. The commands that `kvd recover` prints must add them to the survivor's cluster instead.
#[tokio::test]
async fn the_printed_commands_add_the_initial_members_to_a_survivor_that_joined_later() {
    let mut cluster = Cluster::start(2);
    cluster.client().put(b"key", b"value").await.unwrap();
    let survivor = cluster.add();
    cluster.add_member(survivor, &[]).await.succeeds();
    cluster.nodes[survivor].wait_for_value("key", b"value").await;
    let learner = cluster.add();
    cluster.add_member(learner, &["--learner"]).await.succeeds();
    cluster.nodes.iter_mut().for_each(Node::kill);
    let recovery = recover(&cluster.nodes[survivor], &["--yes"]).succeeds();
    let printed_command = |start: &str, name: &str| {
        let is_match = |line: &&str| line.starts_with(start) && line.contains(&format!(" {name} "));
        recovery.out.lines().map(str::trim).find(is_match).map(str::to_owned).expect("a command")
    };
    cluster.nodes[survivor].start();
    let alone = cluster.nodes[survivor].wait_for_status().await;
    for at in [0, 1, learner] {
        let name = cluster.nodes[at].name.clone();
        cluster.nodes[at].set_command_line(&printed_command("kvd run", &name));
        fs::remove_dir_all(&cluster.nodes[at].dir).unwrap();
        cluster.nodes[at].start();
    }
    for at in [0, 1, learner] {
        cluster.nodes[at].wait_for_log("unknown node").await;
        let add = printed_command("kvctl", &cluster.nodes[at].name);
        let args: Vec<_> = add.split(' ').skip_while(|word| *word != "member").collect();
        cluster.kvctl(&args).await.succeeds();
        assert_eq!(cluster.nodes[at].wait_for_status().await.cluster_id, alone.cluster_id);
    }
    assert_eq!(cluster.voters().await, ["n1", "n2", "n3"], "the learner is a learner again");
    cluster.settle().await;
}

#[tokio::test]
async fn a_recovery_is_refused_while_the_cluster_has_a_leader_unless_forced() {
    let mut cluster = Cluster::start(3);
    let stopped = cluster.follower().await;
    let learner = cluster.add();
    cluster.add_member(learner, &["--learner"]).await.succeeds();
    cluster.client().put("key", "value").await.unwrap();
    for at in [stopped, learner] {
        // A node applies only durable entries, so after this wait the full membership is on its disk.
        cluster.nodes[at].wait_for_value("key", b"value").await;
        cluster.nodes[at].kill();
        let before = cluster.leader().await;
        let refused = recover(&cluster.nodes[at], &["--yes"]);
        let role = if at == learner { "learner. WARNING" } else { "voter\n" };
        assert_contains(&refused.out, &[&format!("role               {role}")]);
        refused.fails(1, &["is running and reports a leader", "nothing was changed", "--others-are-lost"]);
        assert!(cluster.nodes[before].is_running());
    }
    let name = cluster.nodes[stopped].name.clone();
    cluster.kvctl(&["member", "remove", &name]).await.succeeds();
    recover(&cluster.nodes[stopped], &["--yes"]).fails(1, &["nothing was changed", "--others-are-lost"]);
    assert_contains(&recover(&cluster.nodes[stopped], &["--others-are-lost"]).out, &["Not confirmed"]);
    let recovery = recover(&cluster.nodes[stopped], &["--yes", "--others-are-lost"]).succeeds();
    assert_contains(&recovery.out, &["is the only voter"]);
    // `kvd recover` on a second survivor must report that the first survivor was already recovered.
    cluster.nodes[stopped].start();
    cluster.nodes[stopped].direct_client().put(b"key", b"alone").await.unwrap();
    (0..3).filter(|at| *at != stopped).for_each(|at| cluster.nodes[at].kill());
    recover(&cluster.nodes[learner], &["--yes"])
        .fails(1, &["nothing was changed", "was already recovered, as cluster"]);
}

#[tokio::test]
async fn a_directory_without_a_node_is_not_recovered_and_no_directory_is_created() {
    let cluster = Cluster::plan(1, &[]);
    recover(&cluster.nodes[0], &["--yes"]).fails(1, &["contains no node"]);
    assert!(!cluster.nodes[0].dir.exists());
    fs::create_dir(&cluster.nodes[0].dir).unwrap();
    recover(&cluster.nodes[0], &["--yes"]).fails(1, &["contains no node"]);
    fs::write(cluster.nodes[0].dir.join("letter"), "not a node's").unwrap();
    recover(&cluster.nodes[0], &["--yes"]).fails(1, &["contains no node"]);
    let names = fs::read_dir(&cluster.nodes[0].dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.collect::<Vec<_>>(), ["letter"]);
}

#[tokio::test]
async fn a_recovery_needs_the_answer_yes() {
    let mut cluster = Cluster::start(2);
    cluster.client().put(b"key", b"value").await.unwrap();
    let node = cluster.leader().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (answer, code) in [("y\n", 4), ("yes\n", 0)] {
        let mut command = recover_command(&cluster.nodes[node], &[]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        std::io::Write::write_all(&mut child.stdin.take().unwrap(), answer.as_bytes()).unwrap();
        assert_eq!(CommandOutput::new(child.wait_with_output().unwrap(), Duration::ZERO).code, Some(code));
    }
    cluster.nodes[node].start();
    cluster.nodes[node].direct_client().put(b"key", b"alone").await.unwrap();
}

#[tokio::test]
async fn a_bump_that_would_overflow_the_revision_changes_nothing() {
    let mut cluster = Cluster::start(2);
    let revision = cluster.client().put(b"key", b"value").await.unwrap().revision;
    cluster.settle().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    let mut survivor = kv_service::recover::Survivor::examine(&cluster.nodes[0].dir).unwrap();
    survivor.bump_revision(std::num::NonZero::<u64>::MAX);
    assert!(survivor.go_on().unwrap_err().to_string().contains("cannot advance the revision by"));
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_eq!(cluster.client().put(b"key", b"later").await.unwrap().revision, revision + 1);
}

#[tokio::test]
async fn a_recovery_warns_if_the_clock_is_behind_the_last_write() {
    let mut cluster = Cluster::start(2);
    cluster.leader().await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let node = &cluster.nodes[0];
    assert!(!recover(node, &[]).out.contains("this machine's clock"));
    let tomorrow = SystemTime::now() + Duration::from_hours(24);
    fs::File::open(node.dir.join("log/meta")).unwrap().set_modified(tomorrow).unwrap();
    let report = recover(node, &[]);
    assert!(report.out.contains("WARNING: this machine's clock"), "{report:?}");
}
