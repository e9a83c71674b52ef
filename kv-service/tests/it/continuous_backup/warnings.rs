//! Tests that a silently broken backup is reported, and that a restore fails if it cannot reproduce the state.

use std::fs;
use std::time::UNIX_EPOCH;

use rustix::process::{Pid, Signal, kill_process};

use super::{
    cluster_with_dir_target, objects, path_str, restore, snapshot, wait_for_backup_failing,
    wait_for_backup_of,
};
use crate::cluster::{Cluster, Node, eventually, kvd};
use crate::metrics::scrape;
use crate::testkit::programs;

#[tokio::test]
async fn a_follower_with_another_directory_reports_it_also_after_a_restart() {
    let mut cluster = Cluster::plan(3, &["--backup-to", "my-bucket"]);
    for at in 0..3 {
        let machine = cluster.scratch().join(format!("machine-{at}"));
        fs::create_dir(&machine).unwrap();
        cluster.nodes[at].program.current_dir(machine);
        cluster.nodes[at].start();
    }
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.nodes[leader].wait_for_log("if you meant a bucket, write s3://my-bucket").await;
    let node = &mut cluster.nodes[follower];
    node.wait_for_log("if you meant a bucket, write s3://my-bucket").await;
    // Record that the target has lacked entry 1 for an hour. A unit test in monitor.rs lets the lag build up instead,
    // on a paused clock.
    let since_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 - 3_600_000;
    fs::write(node.dir.join("backup-behind-since"), [since_ms, 1].map(u64::to_le_bytes).as_flattened())
        .unwrap();
    node.restart_with(&[]);
    node.wait_for_log("s behind").await;
    assert!(wait_for_backup_failing(node, true).await.contains("are using different backup locations"));
    let doctor = cluster.kvctl(&["doctor", "--seconds", "0"]).await;
    assert!(doctor.code == Some(1) && doctor.out.contains("the backup to my-bucket"), "{doctor:?}");

    // Without a quorum, the node stays a follower.
    cluster.nodes[leader].kill();
    cluster.nodes[(leader + 2) % 3].kill();
    let follower = &mut cluster.nodes[follower];
    follower.restart_with(&[]);
    wait_for_backup_failing(follower, true).await;
    let metrics = scrape(&follower.client).await;
    assert!(
        metrics["kv_backup_lag_seconds"] > follower.wait_for_status().await.uptime_ms as f64 / 1000.0 + 20.0
    );
}

#[tokio::test]
async fn an_empty_cluster_beside_an_earlier_backup_is_reported_but_a_restored_one_is_not() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    cluster.client().put("key", "value").await.unwrap();
    assert!(cluster.nodes[0].terminate().await.success());
    let (mut restored, result) = restore(&cluster, path_str(&target), &[]);
    result.succeeds();
    restored.start_with(&["--backup-to", path_str(&target)]);
    restored.direct_client().put("key", "restored").await.unwrap();
    restored.wait_for_log("stored a full backup").await;
    assert_eq!(restored.wait_for_status().await.note, None);

    fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    // A node that saw the earlier backup would not create a cluster.
    let away = target.with_file_name("away");
    fs::rename(&target, &away).unwrap();
    cluster.nodes[0].start();
    cluster.leader().await;
    assert!(cluster.nodes[0].terminate().await.success());
    fs::remove_dir_all(&target).unwrap();
    fs::rename(&away, &target).unwrap();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("but this cluster started empty").await;
    let doctor = cluster.kvctl(&["doctor", "--seconds", "0"]).await;
    assert!(
        doctor.code == Some(1) && doctor.out.contains("also has a backup of the earlier cluster"),
        "{doctor:?}"
    );
}

#[tokio::test]
#[ignore = "needs strace"]
async fn a_backup_directory_that_hangs_stops_an_empty_node_but_no_member() {
    let strace = programs::require("strace");
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    let hang = format!("-D -f -o /dev/null -P '{}' -e inject=%file:delay_enter=300s", target.display());
    for is_member in [false, true] {
        if is_member {
            cluster.nodes[0].start();
            cluster.leader().await;
            cluster.nodes[0].kill();
            _ = fs::remove_dir_all(&target);
            _ = fs::remove_file(cluster.nodes[0].dir.join("backup-folder"));
        }
        let node = &mut cluster.nodes[0];
        node.start_after(&format!("set -- '{}' {hang} \"$@\"", strace.display()));
        if is_member {
            node.direct_client().put("key", "value").await.unwrap();
        } else {
            node.wait_for_log("it has not responded yet").await;
            assert_eq!(node.wait_for_status().await.cluster_id, None);
        }
        assert!(!target.exists(), "the directory did not hang");
        // The node could not be reaped until strace's delay is over.
        let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
        let tracer = status.lines().find_map(|line| line.strip_prefix("TracerPid:")).unwrap();
        kill_process(Pid::from_raw(tracer.trim().parse().unwrap()).unwrap(), Signal::KILL).unwrap();
        node.kill();
    }
}

#[tokio::test]
async fn a_failed_upload_at_shutdown_is_logged_and_caught_by_max_age() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    // The first objects of a new cluster can have format 1, whose age is unknown.
    eventually("a mark", async || objects(&target, ".mark").pop()).await;
    let moved_target = target.with_file_name("away");
    fs::rename(&target, &moved_target).unwrap();
    cluster.client().put("key", "value").await.unwrap();
    assert!(cluster.nodes[0].terminate().await.success());
    assert!(cluster.nodes[0].log().contains("may be missing this node's last writes"));
    for command in ["verify", "list"] {
        snapshot(&kvd(), &[command, path_str(&moved_target), "--max-age", "1h"]).succeeds();
        let result = snapshot(&kvd(), &[command, path_str(&moved_target), "--max-age", "1ms"]);
        assert!(result.code == Some(9) && result.out.contains("the maximum age is 1ms"), "{result:?}");
    }
    snapshot(&kvd(), &["verify", path_str(&objects(&moved_target, ".kvd")[0]), "--max-age", "1h"])
        .fails(1, &["no continuous backup"]);
}

/// A multi-member restore rejects a restore point that each member could resolve differently.
#[tokio::test]
#[ignore = "slow"]
async fn members_get_no_moment_that_could_differ_between_them() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes.iter_mut().for_each(Node::start);
    wait_for_backup_of(&kvd(), path_str(&target), 1).await;
    let dir = cluster.scratch().join("member");
    let members = "a=http://a.invalid:1,b=http://b.invalid:1";
    let run = |extra_flags: &[&str]| {
        let node_flags =
            ["--data-dir", path_str(&dir), "--name=a", "--initial-advertise-peer-urls=http://a.invalid:1"];
        snapshot(
            &kvd(),
            &[&["restore", path_str(&target), "--initial-cluster", members], &node_flags[..], extra_flags]
                .concat(),
        )
    };
    run(&["--to-time", "1s ago"]).fails(2, &["relative to the current time", "use --to-time 2"]);
    let refused = eventually("a refusal", async || {
        _ = fs::remove_dir_all(&dir);
        Some(run(&[])).filter(|result| result.code != Some(0))
    })
    .await;
    let advice =
        refused.err.split_once("is still writing").and_then(|(_, rest)| rest.split_once("use --to-time "));
    let time = advice.and_then(|(_, rest)| rest.split(' ').next()).unwrap();
    assert!(
        run(&["--to-time", time]).succeeds().out.contains(&format!("revision 1 at {time} of the cluster"))
    );
}
