//! Follows the steps that `kvd snapshot verify` prints for a corrupt backup, while the cluster runs.

use super::*;

#[tokio::test]
async fn the_printed_steps_heal_a_corrupt_backup_of_a_running_cluster() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    let program = kvd();
    let verify = || snapshot(&program, &["verify", path_str(&target)]);
    for (round, suffix) in [".entries", ".kvd"].into_iter().enumerate() {
        let revision = cluster.client().put("key", suffix).await.unwrap().revision;
        wait_for_backup_of(&program, path_str(&target), revision).await;
        assert!(!verify().succeeds().out.contains("ELSEWHERE"));
        fs::write(objects(&target, suffix).last().unwrap(), "corrupt").unwrap();
        let report = verify();
        assert_eq!(report.code, Some(8), "{report:?}");
        let step = report.out.lines().find(|line| line.contains(" ELSEWHERE")).expect("a command");
        let elsewhere = cluster.scratch().join(format!("moved-{round}"));
        fs::create_dir(&elsewhere).unwrap();
        let command = step.replace("ELSEWHERE", path_str(&elsewhere));
        assert!(Command::new("sh").args(["-c", &command]).status().unwrap().success());

        // The cluster is idle, so no write prompts the new chain.
        wait_for_backup_of(&program, path_str(&target), revision).await;
        verify().succeeds();
        if suffix == ".entries" {
            restore(&cluster, path_str(&elsewhere), &["--to-revision", "1"]).1.succeeds();
        }
    }
}

/// A slow move leaves the uploads behind that arrive while it runs.
#[tokio::test]
async fn a_full_backup_that_disappears_before_the_entries_is_replaced_at_once() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    let program = kvd();
    fs::remove_file(objects(&target, ".kvd").last().unwrap()).unwrap();
    let revision = cluster.client().put("key", "value").await.unwrap().revision;
    wait_for_backup_of(&program, path_str(&target), revision).await;
    snapshot(&program, &["verify", path_str(&target)]).succeeds();
}

#[tokio::test]
async fn a_new_leader_finds_a_corrupt_object_and_repairs_the_backup() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    let program = kvd();
    let mut uploaded = Vec::new();
    for value in ["corrupt", "intact"] {
        let revision = cluster.client().put("key", value).await.unwrap().revision;
        wait_for_backup_of(&program, path_str(&target), revision).await;
        uploaded.extend(objects(&target, ".entries").pop());
    }
    fs::write(&uploaded[0], "corrupt").unwrap();
    assert_eq!(restore(&cluster, path_str(&target), &[]).1.code, Some(8));
    cluster.nodes[0].restart_with(&[]);
    cluster.nodes[0].wait_for_log("has the corrupt object").await;
    eventually("a restorable backup", async || {
        restore(&cluster, path_str(&target), &[]).1.code.filter(|code| *code == 0)
    })
    .await;
    assert!(cluster.kvctl(&["doctor", "--seconds", "0"]).await.out.contains("has the corrupt object"));
}

#[tokio::test]
async fn a_target_that_loses_its_mount_is_reported_until_the_operator_accepts_that() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    let Some(disk) = SmallDisk::mount(&target, 16) else {
        return eprintln!("SKIPPED: mounting a small file system needs root");
    };
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    drop(disk);
    cluster.nodes[0].restart_with(&[]);
    assert!(wait_for_backup_failing(&cluster.nodes[0], true).await.contains("no longer mounted"));
    assert_eq!(objects(&target, ""), [] as [PathBuf; 0]);
    fs::remove_file(cluster.nodes[0].dir.join("backup-mount")).unwrap();
    wait_for_note(&cluster.nodes[0], "have vanished").await;
    wait_for_backup_of(&kvd(), path_str(&target), 1).await;
}

#[tokio::test]
async fn an_empty_node_joins_but_creates_no_cluster_beside_an_earlier_backup() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes[0].start();
    let revision = cluster.client().put("key", "value").await.unwrap().revision;
    wait_for_backup_of(&kvd(), path_str(&target), revision).await;
    let joiner = cluster.add();
    cluster.add_member(joiner, &[]).await.succeeds();
    cluster.nodes.iter_mut().for_each(Node::wipe);

    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_for_log("will not create an empty cluster").await;
    assert_eq!(node.wait_for_status().await.cluster_id, None);
    // Without its directory, the target is known to hold no backup.
    fs::rename(&target, target.with_extension("archived")).unwrap();
    assert_eq!(node.direct_client().get("key").await.unwrap().value, None);
}

#[tokio::test]
async fn an_empty_node_creates_no_cluster_until_its_target_answers() {
    let mut cluster = Cluster::plan(1, &[]);
    let share = cluster.scratch().join("share");
    let node = &mut cluster.nodes[0];
    node.start_with(&["--backup-to", path_str(&share.join("kvd"))]);
    node.wait_for_log("Mount, create or repair the target, or restart").await;
    wait_for_note(node, &format!("its parent directory {}: No such file", share.display())).await;
    assert_eq!(node.wait_for_status().await.cluster_id, None);
    fs::create_dir(&share).unwrap();
    node.wait_for_log("stored a full backup").await;
}

#[tokio::test]
async fn a_backup_that_vanishes_during_a_restart_is_reported_until_its_flag_is_deleted() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_for_log("stored a full backup").await;
    assert!(node.terminate().await.success());
    fs::rename(&target, target.with_file_name("share")).unwrap();
    fs::create_dir(&target).unwrap();
    node.start();
    wait_for_backup_of(&kvd(), path_str(&target), 1).await;
    node.restart_with(&[]);
    wait_for_note(node, "have vanished").await;
    assert_eq!(scrape(&node.client).await["kv_backup_warning"], 1.0);

    let full = objects(&target, ".kvd").remove(0);
    fs::remove_file(full.ancestors().nth(2).unwrap().join("vanished")).unwrap();
    node.restart_with(&[]);
    let revision = node.direct_client().put("key", "value").await.unwrap().revision;
    wait_for_backup_of(&kvd(), path_str(&target), revision).await;
    assert_eq!(node.wait_for_status().await.note, None);
}
