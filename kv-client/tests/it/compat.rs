//! Uses the names and command lines of the first release, as an old program does.

#![expect(deprecated, reason = "the tests cover the deprecated names")]

use kv_client::command::{Command, Expect, Outcome};
use kv_client::protocol::{KeyMeta, MoveRefusal, RangeQuery, Reason};
use kv_client::{Error, KvStore, ReadOptions, Rejection, Scan};

use crate::fake::Fake;
use crate::kvctl::TestBed;

#[tokio::test(start_paused = true)]
async fn the_client_is_a_kv_store() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    let (store, options): (&dyn KvStore, _) = (&client, ReadOptions::default());
    let first = store.put(b"k", b"1").await.unwrap().revision;
    let refused = store.put_if(b"k", b"2", Expect::Absent).await.unwrap_err();
    assert!(
        matches!(refused, Error::Rejected(Rejection::ConditionFailed { mod_revision }) if mod_revision == first)
    );
    assert_eq!(store.append(b"k", b"0").await.unwrap().value, 2);
    assert_eq!(store.increment(b"k", 5).await.unwrap().value, 15);
    store.compare_and_swap(b"k", Some(b"15"), b"v").await.unwrap();
    let found = store.get(b"k", options).await.unwrap().value.unwrap();
    let KeyMeta { version, .. } = found.meta;
    assert_eq!((&found.bytes[..], version), (&b"v"[..], 4));
    assert_eq!(store.range(RangeQuery::default(), options).await.unwrap().value.records.len(), 1);
    store.delete_if(b"k", Expect::ModRevision(first)).await.unwrap_err();
    assert!(store.delete(b"k").await.unwrap().value);
    assert!(matches!(client.write(Command::OpenSession).await.unwrap().value, Outcome::SessionOpened { .. }));
}

#[tokio::test(start_paused = true)]
async fn an_old_scan_sees_later_writes_and_outlasts_a_compaction() {
    let fake = Fake::three();
    let (client, options) = (fake.client(&["n0"]), ReadOptions::default());
    client.put("a", "old").await.unwrap();
    client.put("b", "old").await.unwrap();
    let mut scan = Scan::new(&client, RangeQuery { limit: 1, ..RangeQuery::default() }, options);
    assert_eq!(scan.next().await.unwrap().unwrap().key, "a");
    client.compact(client.put("b", "new").await.unwrap().revision).await.unwrap();
    assert_eq!(scan.next().await.unwrap().unwrap().value, "new");
    assert_eq!(Scan::prefix(&client, b"a", options).next_page().await.unwrap().unwrap().records.len(), 1);
}

#[test]
fn old_variants_work_as_patterns() {
    assert!(matches!(MoveRefusal::NoSuccessor, MoveRefusal::Nobody));
    assert!(matches!(Reason::Transferring, Reason::HandingOver));
}

#[test]
fn only_get_takes_its_key_from_the_prefix_option() {
    let bed = TestBed::new();
    let run = |line: &str| bed.run_with(&line.split(' ').collect::<Vec<_>>(), b"");
    for line in ["put hello 1", "put help 2", "put -- --prefix=x 3"] {
        run(line).exits_with(0);
    }
    for line in ["get --prefix=he", "get --prefix he", "get he --prefix", "-o raw get --prefix=he --"] {
        run(line).prints("hello\t1\nhelp\t2\n");
    }
    run("get --keys-only --prefix=he --after hello --limit=1").prints("help\n");
    run("get --prefix= --keys-only").prints("--prefix=x\nhello\nhelp\n");
    run("get --prefix=--p").prints("--prefix=x\t3\n");
    run("get -- --prefix=x").prints("3");
    run("export --prefix=none").prints("");
    for line in ["get hello --prefix=he", "get --prefix=a --prefix=b", "del --prefix=he"] {
        run(line).exits_with(2);
    }
}

#[test]
fn the_list_of_endpoints_may_have_empty_entries() {
    let bed = TestBed::new();
    bed.run_with(&["-e", &format!("{},", bed.addresses[0]), "put", "k", "v"], b"").exits_with(0);
    bed.run_with(&["-e", ",", "get", "k"], b"").exits_with(2).stderr_contains("HOST:PORT");
}
