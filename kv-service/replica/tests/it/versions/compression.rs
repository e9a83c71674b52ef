//! Tests when replicas start to compress their snapshots, which ends a rollback to release 0.1.10.

use std::fs;
use std::time::Duration;

use kv_service_replica::{Application, ExtraOptions, Options, Replica, Simple};

use super::{New, Old, state, take_snapshot};
use crate::waiting::{WAIT_TIMEOUT, eventually};
use crate::{TestSite, builder};

/// Several of the leader's attempts to raise the version.
const SEVERAL_ATTEMPTS: Duration = Duration::from_millis(1500);

async fn start<A: Application + Default>(
    site: &TestSite,
    at: usize,
    compresses: bool,
    hold: Option<u32>,
) -> Replica<Simple<A>> {
    let mut extra = ExtraOptions::default();
    extra.timeout = WAIT_TIMEOUT;
    extra.log.segment_bytes = 1 << 20;
    extra.compress_snapshots = compresses;
    extra.hold_version = hold;
    let address = site.addresses[at].parse().expect("an address");
    let options = Options::new(site.dir.path().join(at.to_string()), address, &site.addresses[..2]);
    builder(options, extra).start(A::default()).await.expect("the replica starts")
}

fn cluster_version<A: Application>(replica: &Replica<Simple<A>>) -> Option<u32> {
    replica.node().observe().borrow().configuration.as_ref().map(|members| members.cluster_version())
}

/// Takes a snapshot, and returns the format version of its file.
async fn snapshot_format<A: Application>(site: &TestSite, at: usize, replica: &Replica<Simple<A>>) -> u8 {
    take_snapshot(replica).await;
    let files = fs::read_dir(site.dir.path().join(format!("{at}/snap"))).expect("the directory exists");
    let paths = files.map(|file| file.expect("an entry").path());
    let newest =
        paths.filter(|path| path.extension().is_some_and(|end| end == "snap")).max().expect("a snapshot");
    fs::read(newest).expect("the file is readable")[8]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_compress_once_all_request_it_and_none_holds_the_version() {
    let site = TestSite::new(3);
    let first = start::<Old>(&site, 0, true, None).await;
    for (compresses, hold) in [(true, Some(1)), (false, None)] {
        let other = start::<Old>(&site, 1, compresses, hold).await;
        let id = first.node().status().await.unwrap().raft.id;
        eventually("leadership", async || {
            _ = other.node().transfer_leadership(Some(id)).await;
            first.is_leader().await.ok()?.then_some(())
        })
        .await;
        tokio::time::sleep(SEVERAL_ATTEMPTS).await;
        assert_eq!((cluster_version(&first), snapshot_format(&site, 0, &first).await), (Some(3), 1));
        other.stop().await.unwrap();
    }

    let second = start::<Old>(&site, 1, true, None).await;
    eventually("cluster version 8", async || (cluster_version(&first) == Some(8)).then_some(())).await;
    for job in ["a", "b"] {
        first.execute(&job.to_owned()).await.unwrap();
    }
    assert_eq!(snapshot_format(&site, 0, &first).await, 2);
    assert_eq!(snapshot_format(&site, 1, &second).await, 2);

    // A newer application still finds version 1, which the cluster version alone no longer shows.
    let joined = start::<New>(&site, 2, false, None).await;
    first.add_member(&site.addresses[2]).await.unwrap();
    assert_eq!((joined.version().await, state(&joined).await.jobs), (Ok(1), vec!["a".into(), "b".into()]));
    let members = joined.node().observe().borrow().configuration.clone().unwrap();
    assert!(members.members().iter().all(|member| members.note(member.id) == [1]));

    first.stop().await.unwrap();
    assert_eq!(state(&start::<Old>(&site, 0, false, None).await).await.0, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_default_replicas_compress_from_their_next_application_version() {
    let site = TestSite::new(2);
    let old = [start::<Old>(&site, 0, false, None).await, start::<Old>(&site, 1, false, None).await];
    old[0].execute(&"a".to_owned()).await.unwrap();
    tokio::time::sleep(SEVERAL_ATTEMPTS).await;
    assert_eq!((cluster_version(&old[0]), snapshot_format(&site, 0, &old[0]).await), (Some(3), 1));
    for replica in old {
        replica.stop().await.unwrap();
    }
    let new = [start::<New>(&site, 0, false, None).await, start::<New>(&site, 1, false, None).await];
    eventually("version 2", async || (new[0].version().await == Ok(2)).then_some(())).await;
    assert_eq!((cluster_version(&new[0]), snapshot_format(&site, 0, &new[0]).await), (Some(8), 2));
}
