//! Uses the names of the first release, as an old program does.

#![expect(deprecated, reason = "the tests cover the deprecated names")]

use std::sync::Arc;

use raft_core::fs::Fs;
use raft_snapshot::SnapshotFiles;

use crate::support::{DIR, SMALL, Store, disk};

#[test]
fn mend_removes_leftovers_and_opens_the_store() {
    let fs = disk();
    _ = Store::open(&fs).create(10);
    drop(fs.create_new(format!("{DIR}/0000000000000001-0000000000000001.part").as_ref()).unwrap());
    let (_files, report) = SnapshotFiles::look(DIR.as_ref(), fs, SMALL).unwrap().mend(Arc::new(|_| {}));
    assert_eq!((report.latest.unwrap().meta.last.index.0, report.removed.len()), (10, 1));
}
