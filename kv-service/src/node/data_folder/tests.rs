use std::iter::once_with;

use raft_core::testing::SimFs;
use raft_core::testing::sim_fs::PowerLoss;

use super::*;

#[test]
fn a_fresh_folder_gets_an_id_and_keeps_it() {
    let above = tempfile::tempdir().unwrap();
    let path = above.path().join("a/b");
    let (sinks, _events) = raft_core::node::channels();
    let open =
        || DataFolder::lock(&path).unwrap().open(&LogOptions::default(), &sinks, Peers::Unknown).unwrap();
    let first = open();
    assert!(first.cluster_id().is_none());
    let id = first.node_id;
    drop(first);
    let again = open();
    assert_eq!(again.node_id, id);
}

#[test]
fn only_one_process_can_lock_a_folder() {
    let above = tempfile::tempdir().unwrap();
    let path = above.path().join("n1");
    let _held = DataFolder::lock(&path).unwrap();
    let error = DataFolder::lock(&path).unwrap_err();
    assert!(matches!(error, FolderError::InUse { .. }), "{error}");
}

#[test]
fn a_folder_cannot_be_created_inside_a_file() {
    let above = tempfile::tempdir().unwrap();
    let file = above.path().join("file");
    std::fs::write(&file, "here").unwrap();
    let error = DataFolder::lock(&file.join("n1")).unwrap_err().to_string();
    assert!(error.contains("--dir") && error.contains("file"), "{error}");
    assert_eq!(std::fs::read(&file).unwrap(), b"here");
}

#[test]
fn the_names_of_existing_folders_are_made_durable_too() {
    let fs = SimFs::new(7);
    // Another process created the folder, and was killed before it synced the parent folder.
    fs.create_dir_all(Path::new("/a/b/data")).unwrap();
    for path in ["/a/b/data", "/a/b/data/"] {
        make_folder(&fs, Path::new(path)).unwrap();
        for loss in fs.power_losses() {
            let after = fs.power_loss(loss);
            assert!(after.read_dir(Path::new("/a/b/data")).is_ok(), "{loss:?}");
        }
    }
}

#[test]
fn after_a_crash_during_an_adoption_the_log_has_the_ticket_or_the_reserved_id() {
    let (path, reserved) = (Path::new("/data"), NodeId::new(7).unwrap());
    let options = LogOptions { segment_bytes: 128 << 10, ..LogOptions::default() };
    let start = |fs: &SimFs| {
        let folder = DataFolder::lock_on(fs.clone(), path).unwrap();
        folder.complete_adoption(&options).unwrap();
        (folder.open(&options, &error_sinks().0, Peers::Listed).unwrap().node_id, folder)
    };
    for operations in 0.. {
        let fs = SimFs::new(operations);
        let (ticket, folder) = start(&fs);
        fs.crash_during(fs.operations() + operations);
        let is_complete = folder.adopt(reserved, &options).is_ok();
        for after in (0..8).map(|seed| fs.power_loss(PowerLoss::Torn(seed))).chain(once_with(|| fs.kill())) {
            let (id, _) = start(&after);
            assert!(id == reserved || id == ticket && !is_complete, "{id} after {operations} operations");
            // A node that has run and then loses its log must be a new node.
            let wiped = after.power_loss(PowerLoss::Torn(operations));
            for name in wiped.read_dir(&path.join(LOG)).unwrap() {
                wiped.remove_file(&path.join(LOG).join(name)).unwrap();
            }
            assert!(![ticket, reserved].contains(&start(&wiped).0));
        }
        if is_complete {
            return assert!(operations > 10);
        }
    }
}
