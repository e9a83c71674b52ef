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
