//! Tests `kvctl import --from-etcd`. The source is a cluster of `kvd`, which serves the same API.

use std::process::Stdio;
use std::time::Duration;

use kv_client::command::{AccessChange, Comparison, Operation, Permission, Target, Transaction};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::cluster::{Cluster, eventually, kvctl};
use crate::users;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_keys_changes_and_leases_move_to_a_new_cluster() {
    let mut old = Cluster::start(3);
    let new = Cluster::start(1);
    let (source, target) = (old.client(), new.client());
    for number in 0..2500 {
        source.put(format!("key/{number:04}"), number.to_string()).await.unwrap();
    }
    let lease = source.grant_lease(77, Duration::from_secs(10)).await.unwrap().value;
    let mut held_leases = Vec::new();
    let renewing = tokio::spawn({
        let source = source.clone();
        async move {
            loop {
                source.renew_lease(lease).await.unwrap();
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    });
    source.put("leased", "1").await.unwrap();
    // The keys are created out of alphabetical order, to check that the import keeps the creation order.
    for candidate in ["lock/c", "lock/a", "lock/b"] {
        let lease = source.lease(Duration::from_secs(10)).await.unwrap();
        lease.put(candidate, "").await.unwrap();
        held_leases.push(lease);
    }

    let endpoints: Vec<_> = old.nodes.iter().map(|node| node.client.as_str()).collect();
    let mut command = Command::from(kvctl());
    command.args(["-e", &new.nodes[0].client, "import", "--from-etcd", &endpoints.join(",")]);
    let mut importer = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(importer.stderr.take().unwrap()).lines();
    while !stderr.next_line().await.unwrap().expect("it copies all keys").contains("press Ctrl-C") {}

    // The import keeps copying changes, even after a node of the old cluster has failed.
    source.put("key/0001", "changed").await.unwrap();
    source.delete("key/0002").await.unwrap();
    let leader = old.leader().await;
    old.nodes[leader].kill();
    source.put("key/0003", "after the failure").await.unwrap();
    eventually("the last change", async || {
        let found = target.get("key/0003").await.ok()?.value?;
        (found.bytes == "after the failure").then_some(())
    })
    .await;
    source.put("key/9999", "last").await.unwrap();
    let pid = Pid::from_raw(importer.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    let output = importer.wait_with_output().await.unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && out.contains("same 2504 keys"),
        "{out} {:?}",
        stderr.next_line().await
    );
    assert_eq!(target.get("key/0001").await.unwrap().value.unwrap().bytes, "changed");
    assert_eq!(target.get("key/0002").await.unwrap().value, None);
    let created = async |key| target.get(key).await.unwrap().value.unwrap().meta.create_revision;
    assert!(
        created("lock/c").await < created("lock/a").await
            && created("lock/a").await < created("lock/b").await
    );
    target.renew_lease(lease).await.expect("a lease without keys moves, too");
    renewing.abort();
    drop(held_leases);
}

fn import(new: &Cluster, from: &str) -> Child {
    let mut command = Command::from(kvctl());
    command.args(["-e", &new.nodes[0].client, "import", "--from-etcd", from]);
    command.stderr(Stdio::piped()).kill_on_drop(true).spawn().expect("kvctl starts")
}

pub(super) async fn assert_import_fails(import: Child, text: &str) {
    let output = timeout(Duration::from_secs(30), import.wait_with_output()).await;
    let output = output.expect("the import ends").expect("kvctl has started");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains(text), "{stderr}");
}

#[tokio::test]
async fn keys_and_values_above_the_native_limits_are_imported() {
    let [old, new] = [(); 2].map(|()| Cluster::start_with(1, &["--max-request-bytes", "8MiB"]));
    let (key, value) = (vec![b'k'; 5000], vec![1; 5 << 20]);
    old.client().wide_transaction(Transaction::of(Operation::put(&key, &value))).await.unwrap();
    let mut importer = import(&new, &old.nodes[0].client);
    let mut stderr = BufReader::new(importer.stderr.take().unwrap()).lines();
    while !stderr.next_line().await.unwrap().expect("it copies all keys").contains("press Ctrl-C") {}
    kill_process(Pid::from_raw(importer.id().unwrap().cast_signed()).unwrap(), Signal::INT).unwrap();
    assert!(importer.wait().await.unwrap().success(), "{:?}", stderr.next_line().await);
    let is_equal = Transaction::default().when(Comparison::equal(&key, Target::Value(&value)));
    assert!(new.client().wide_transaction(is_equal).await.unwrap().value.succeeded);
}

#[tokio::test]
async fn each_kubernetes_object_is_imported_in_its_own_revision_and_other_keys_share_one() {
    let [old, new] = [(); 2].map(|()| Cluster::start(1));
    let source = old.client();
    for name in ["a", "b"] {
        source.put(format!("/own/widgets/{name}"), r#"{"metadata":{"uid":"u"}}"#).await.unwrap();
        source.put(format!("/registry/pods/{name}"), "k8s\0").await.unwrap();
        source.put(format!("/plain/{name}"), "text").await.unwrap();
    }
    let mut importer = import(&new, &old.nodes[0].client);
    let mut stderr = BufReader::new(importer.stderr.take().unwrap()).lines();
    while !stderr.next_line().await.unwrap().expect("it copies all keys").contains("press Ctrl-C") {}
    old.kvctl(&["del", "/", "--prefix"]).await.succeeds();
    kill_process(Pid::from_raw(importer.id().unwrap().cast_signed()).unwrap(), Signal::INT).unwrap();
    assert!(importer.wait().await.unwrap().success(), "{:?}", stderr.next_line().await);
    for (prefix, revisions) in [("/own/", 4), ("/registry/", 4), ("/plain/", 2)] {
        let history = new.kvctl(&["history", prefix, "--prefix"]).await.succeeds();
        assert_eq!(history.out.lines().count(), revisions, "{history:?}");
    }
}

#[tokio::test]
async fn an_import_leaves_a_server_that_hangs_and_a_signal_aborts_the_copy() {
    let new = Cluster::start(1);
    new.leader().await;
    let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let second = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let importer = import(&new, &format!("{},{}", first.local_addr().unwrap(), second.local_addr().unwrap()));
    let _connection = timeout(Duration::from_secs(40), second.accept()).await.unwrap();
    kill_process(Pid::from_raw(importer.id().unwrap().cast_signed()).unwrap(), Signal::INT).unwrap();
    assert_import_fails(importer, "the import is incomplete").await;
}

#[tokio::test]
async fn an_import_fails_when_a_lease_ends_only_in_the_new_cluster() {
    let (old, new) = (Cluster::start(1), Cluster::start(1));
    let lease = old.client().lease(Duration::from_secs(15)).await.unwrap();
    lease.put("key", "1").await.unwrap();
    let importer = import(&new, &old.nodes[0].client);
    new.nodes[0].wait_for_value("key", b"1").await;
    new.client().revoke_lease(lease.id()).await.unwrap();
    assert_import_fails(importer, "did not renew lease").await;
}

#[tokio::test]
async fn protected_keys_are_imported_only_into_a_protected_cluster() {
    let [old, new] = [(); 2].map(|()| Cluster::start_with(1, &["--bcrypt-cost=4"]));
    old.client().put("secret", "1").await.unwrap();
    users::enable_auth(&old).await;
    let import = |login: &[String]| {
        let mut command = Command::from(kvctl());
        command.args(["-e", &new.nodes[0].client, "--timeout", "20s"]).args(login);
        command.args(["import", "--from-etcd", &old.nodes[0].client, "--from-user", "root"]);
        command.env("KV_ETCD_PASSWORD", users::password("root"));
        command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
    };
    assert_import_fails(import(&[]), "would let anyone read the keys").await;
    assert_eq!(new.client().count("").await.unwrap().value, 0);
    let _importer = import(&users::enable_auth(&new).await);
    let root = users::client(&new, Some("root"));
    eventually("the copy", async || root.get("secret").await.ok()?.value).await;
}

#[tokio::test]
async fn a_mirror_that_may_not_check_the_users_fails() {
    let [old, new] = [(); 2].map(|()| Cluster::start_with(1, &["--bcrypt-cost=4"]));
    users::enable_auth(&old).await;
    let allow = AccessChange::Permit {
        role: "app".to_owned(),
        permission: Permission { read: true, ..Permission::default() },
    };
    users::client(&old, Some("root")).change_access(allow).await.unwrap();
    let mut command = Command::from(kvctl());
    command.args(["-e", &new.nodes[0].client, "--timeout", "20s"]).args(users::enable_auth(&new).await);
    command.args(["import", "--keep-revisions", "--from-etcd", &old.nodes[0].client, "--from-user", "ann"]);
    command.env("KV_ETCD_PASSWORD", users::password("ann"));
    let importer = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    assert_import_fails(importer, "a user with the root role").await;
}
