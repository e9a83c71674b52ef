//! Tests continuous backup to a real S3 server, and to a mock that injects typical S3 faults.

use std::time::Duration;

use rustix::process::Signal;
use tokio::time::sleep;

use super::s3_server::S3Server;
use super::{incompressible, restore, snapshot, wait_for_backup_of, wait_for_note};
use crate::cluster::{Cluster, eventually};
use crate::metrics::scrape;
use crate::testkit::mock_bucket::{Behavior, MockBucket, proxy};

const TARGET: &str = "s3://bucket/some/prefix";

fn s3_error(status: u16, code: &str, rest: &str) -> Behavior {
    Behavior::Refusal(status, format!("<Error><Code>{code}</Code>{rest}</Error>"))
}

fn with_mock(flags: &[&str]) -> (Cluster, MockBucket) {
    let bucket = MockBucket::start();
    let mut cluster = Cluster::plan(1, flags);
    bucket.configure_env(&mut cluster.nodes[0].program);
    cluster.nodes[0].add_flags(&["--backup-to", TARGET]);
    (cluster, bucket)
}

#[tokio::test]
#[ignore = "needs SeaweedFS"]
async fn a_real_bucket_gets_each_revision_and_large_full_backups() {
    let Some(server) = S3Server::start().await else {
        return eprintln!("SKIPPED: missing program: SeaweedFS, which cargo xtask test clients installs");
    };
    let mut cluster = Cluster::plan(1, &[]);
    server.configure_env(&mut cluster.nodes[0].program);
    cluster.nodes[0].add_flags(&["--backup-to", TARGET]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    server.signal(Signal::STOP);
    let wanted = cluster.client().put("key", "wanted").await.unwrap().revision;
    let last = cluster.client().put("key", "later").await.unwrap().revision;
    cluster.nodes[0].kill();
    server.signal(Signal::CONT);
    cluster.nodes[0].start();
    wait_for_backup_of(&cluster.nodes[0].program, TARGET, last).await;

    // A large full backup is sent in parts, and the retention removes the smaller one before it.
    let (mut node, result) = restore(&cluster, TARGET, &["--to-revision", &wanted.to_string()]);
    result.succeeds();
    node.start_with(&["--backup-to", "s3://bucket/large", "--backup-retention", "3s"]);
    assert!(
        node.direct_client().get("key").await.unwrap().value.is_some_and(|value| value.bytes == "wanted")
    );
    node.direct_client().put("key", "restored").await.unwrap();
    node.wait_for_log("stored a full backup").await;
    let mut revision = 0;
    for key in 0..10 {
        revision = node.direct_client().put([key + 1], incompressible(1 << 20)).await.unwrap().revision;
    }
    eventually("the removal of the older full backups", async || {
        sleep(Duration::from_secs(1)).await;
        let listed = snapshot(&node.program, &["verify", "s3://bucket/large"]);
        (listed.code == Some(0) && listed.out.contains(&format!("from revision {revision} "))).then_some(())
    })
    .await;

    let (address, heads) = proxy();
    let ca_file = node.program.get_envs().find_map(|(name, value)| value.filter(|_| name == "SSL_CERT_FILE"));
    let ca_file = ca_file.unwrap().to_owned();
    node.program.env_remove("SSL_CERT_FILE");
    snapshot(&node.program, &["verify", TARGET]).fails(1, &["certificate"]);
    node.program.env("AWS_CA_BUNDLE", ca_file).env("HTTPS_PROXY", format!("http://user:word@{address}"));
    snapshot(&node.program, &["verify", TARGET]).succeeds();
    assert!(heads.lock().unwrap()[0].contains("Proxy-Authorization: Basic dXNlcjp3b3Jk"));
    node.program.env("AWS_SECRET_ACCESS_KEY", "wrong").env("AWS_PROFILE", "other");
    snapshot(&node.program, &["verify", TARGET])
        .fails(1, &["SignatureDoesNotMatch", "ignores the environment variable AWS_PROFILE"]);
}

#[tokio::test]
async fn a_bucket_with_object_lock_that_refuses_deletes_gets_its_backup_and_no_repeated_download() {
    let (mut cluster, bucket) = with_mock(&["--backup-retention", "1s"]);
    bucket.set_rule(|request| match request.method.as_str() {
        "PUT" if !request.head.contains("x-amz-checksum-") => s3_error(
            400,
            "InvalidRequest",
            "<Message>Content-MD5 OR x-amz-checksum- HTTP header is required</Message>",
        ),
        "DELETE" => s3_error(403, "AccessDenied", ""),
        _ => Behavior::Normal,
    });
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    let revision = cluster.client().put("key", "value").await.unwrap().revision;
    cluster.nodes[0].wait_for_log("still contains expired objects").await;
    let count = |method: &str| {
        bucket
            .state()
            .requests
            .iter()
            .filter(|(request_method, key)| request_method == method && key.ends_with(".kvd"))
            .count()
    };
    eventually("more attempts to delete", async || (count("DELETE") > 20).then_some(())).await;
    assert!(count("GET") <= 2 * count("PUT"), "{:?}", bucket.state().requests);
    let metrics = scrape(&cluster.nodes[0].client).await;
    assert_eq!([metrics["kv_backup_failing"], metrics["kv_backup_warning"]], [0.0, 1.0]);
    wait_for_backup_of(&cluster.nodes[0].program, TARGET, revision).await;
}

#[tokio::test]
async fn a_restore_survives_an_outage_and_never_reports_it_as_corruption() {
    let (mut cluster, bucket) = with_mock(&[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    cluster.client().put("key", "value").await.unwrap();
    assert!(cluster.nodes[0].terminate().await.success());
    let mut requests = 0;
    bucket.set_rule(move |request| {
        requests += usize::from(request.key.ends_with(".kvd"));
        match requests {
            1..=5 if request.key.ends_with(".kvd") => s3_error(503, "SlowDown", ""),
            6..=8 if request.key.ends_with(".kvd") => Behavior::Truncated,
            _ => Behavior::Normal,
        }
    });
    assert!(restore(&cluster, TARGET, &[]).1.succeeds().out.contains("revision 2 at"));
    for (status, code) in [(403, "ExpiredToken"), (404, "NoSuchBucket")] {
        bucket.set_rule(move |request| {
            if request.key.ends_with(".entries") { s3_error(status, code, "") } else { Behavior::Normal }
        });
        restore(&cluster, TARGET, &[]).1.fails(1, &[code, "the backup itself may be intact"]);
        snapshot(&cluster.nodes[0].program, &["verify", TARGET]).fails(1, &[code]);
    }
    bucket.state().requests.clear();
    snapshot(&cluster.nodes[0].program, &["list", TARGET]).succeeds();
    assert!(bucket.state().requests.iter().all(|(_, key)| key.is_empty()), "the list has read an object");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_leader_replaces_a_backup_whose_objects_were_all_archived() {
    let (mut cluster, bucket) = with_mock(&[]);
    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_for_log("stored a full backup").await;
    assert!(node.terminate().await.success());
    let archived: Vec<_> = bucket.state().objects.keys().cloned().collect();
    bucket.set_rule(move |request| match request.method == "GET" && archived.contains(&request.key) {
        true => s3_error(403, "InvalidObjectState", ""),
        false => Behavior::Normal,
    });
    node.start();
    let revision = node.direct_client().put("key", "value").await.unwrap().revision;
    wait_for_note(node, ".entries: ").await;
    // The leader first allows 20 s for a short fault.
    sleep(Duration::from_secs(15)).await;
    wait_for_backup_of(&node.program, TARGET, revision).await;
}

#[tokio::test]
async fn unrelated_keys_block_neither_the_backup_nor_a_restore() {
    let (mut cluster, bucket) = with_mock(&[]);
    for key in ["/saved.db", "old//saved.db", "./saved.db", "old/../saved.db", "saved\t.db", "saved&#13;"] {
        bucket.state().objects.insert(format!("some/prefix/{key}"), b"unrelated".to_vec());
    }
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    cluster.client().put("key", "value").await.unwrap();
    assert!(cluster.nodes[0].terminate().await.success());
    snapshot(&cluster.nodes[0].program, &["verify", TARGET]).succeeds();
    assert!(restore(&cluster, TARGET, &[]).1.succeeds().out.contains("revision 2 at"));
}

#[tokio::test]
async fn an_error_that_echoes_the_request_does_not_leak_the_token() {
    let (mut cluster, bucket) = with_mock(&[]);
    cluster.nodes[0].program.env("AWS_SESSION_TOKEN", "the-token-of-the-session");
    bucket.set_rule(|request| {
        s3_error(
            403,
            "SignatureDoesNotMatch",
            &format!("<Message>{0}</Message><CanonicalRequest>{0}</CanonicalRequest>", request.head),
        )
    });
    cluster.nodes[0].start();
    wait_for_note(&cluster.nodes[0], "SignatureDoesNotMatch").await;
    let note = cluster.nodes[0].wait_for_status().await.note.unwrap();
    let restored = restore(&cluster, TARGET, &[]).1;
    for text in [note, cluster.nodes[0].log(), restored.err] {
        assert!(text.contains("SignatureDoesNotMatch") && !text.contains("of-the-session"), "{text}");
    }
}

#[tokio::test]
async fn a_follower_lists_only_the_end_of_the_backup() {
    let bucket = MockBucket::start();
    let mut cluster = Cluster::plan(2, &["--backup-to", TARGET]);
    for node in &mut cluster.nodes {
        bucket.configure_env(&mut node.program);
        node.start();
    }
    let revision = cluster.client().put("key", "value").await.unwrap().revision;
    wait_for_backup_of(&cluster.nodes[0].program, TARGET, revision).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let (sender, heads) = std::sync::mpsc::channel();
    bucket.set_rule(move |request| {
        if request.head.contains("credential=follower/") {
            _ = sender.send(request.head.clone());
        }
        Behavior::Normal
    });
    // Without a quorum, the node stays a follower. Its first backup check ends by probing the bucket's clock.
    cluster.nodes[0].program.env("AWS_ACCESS_KEY_ID", "follower");
    cluster.nodes[0].start();
    loop {
        let head = eventually("a request", async || heads.try_recv().ok()).await;
        if head.contains("probe") {
            break;
        }
        assert!(head.contains("delimiter=") || head.contains("start-after="), "{head}");
    }
}
