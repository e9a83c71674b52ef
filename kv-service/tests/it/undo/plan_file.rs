//! An interrupted undo resumes from its plan file.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;

/// Returns the deleted keys, and the arguments that undo the delete.
async fn put_and_delete_keys(client: &Client) -> (BTreeMap<Bytes, (Bytes, u64)>, String) {
    let revision = put_long_keys(client, "a/").await;
    let deleted = state(client).await;
    delete_prefix(client).await;
    (deleted, format!("a/ --prefix --rev {revision} --yes"))
}

#[tokio::test]
async fn a_killed_undo_resumes_after_a_compaction_and_only_on_its_own_cluster() {
    let (cluster, client) = start().await;
    let (mut expected, args) = put_and_delete_keys(&client).await;
    let killed = kill(stalled_undo(&cluster, &args, 200).await);
    let [plan] = &plan_files(&cluster)[..] else { panic!("{killed:?}") };
    assert_eq!(plan.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    client.delete(expected.pop_first().unwrap().0).await.unwrap();
    let last = expected.pop_last().unwrap().0;
    put(&client, &last, "later", 0).await;
    expected.insert(last, ("later".into(), 0));
    compact(&client).await;

    let (other, other_client) = start().await;
    put_and_delete_keys(&other_client).await;
    compact(&other_client).await;
    run(&cluster, &undo_line(&other, &args)).await.fails(3, &["is compacted"]);
    for args in [args.replace("a/", "a/0"), format!("{args} --rev 7"), format!("{args} --as-of 503")] {
        undo(&cluster, &args).await.fails(3, &["is compacted"]);
    }

    let done = run_suggested(&cluster, &killed, "repeat with").await.succeeds();
    assert!(done.err.contains("later deletes can no longer be detected"), "{}", done.err);
    assert!(state(&client).await == expected && plan_files(&cluster).is_empty());
}

#[tokio::test]
async fn a_corrupt_plan_writes_nothing_and_an_intact_one_serves_the_original_command() {
    let (cluster, client) = start().await;
    let (expected, args) = put_and_delete_keys(&client).await;
    kill(stalled_undo(&cluster, &args, 200).await);
    compact(&client).await;
    let plan = plan_files(&cluster).remove(0);
    let intact = fs::read(&plan).unwrap();
    let truncated = &intact[..intact.len() - 9000];
    for corrupt in [truncated.to_vec(), [truncated, &[0; 9000]].concat()] {
        fs::write(&plan, corrupt).unwrap();
        undo(&cluster, &args).await.fails(1, &["the file is corrupt"]);
        assert_eq!(client.count("").await.unwrap().value, 200);
    }
    fs::write(plan.with_extension("part"), truncated).unwrap();
    fs::write(&plan, intact).unwrap();
    // Without --as-of, a second delete is undone too.
    delete_prefix(&client).await;
    undo(&cluster, &args).await.succeeds();
    assert!(state(&client).await == expected && plan_files(&cluster).is_empty());
}

#[tokio::test]
async fn without_a_writable_directory_the_plan_stays_in_memory_and_outlasts_a_compaction() {
    let (cluster, client) = start().await;
    let (expected, args) = put_and_delete_keys(&client).await;
    undo(&cluster, &format!("{args} --plan-dir /dev/null/plans")).await.fails(1, &["nothing was changed"]);
    fs::write(cluster.scratch().join("kvctl"), "").unwrap();
    let running = stalled_undo(&cluster, &args, 200).await;
    compact(&client).await;
    let done = finish(running).succeeds();
    assert!(done.err.contains("only in memory"), "{}", done.err);
    assert!(state(&client).await == expected);
}
