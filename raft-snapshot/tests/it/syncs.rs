//! Checks that every fsync in the code is necessary: without it, some crash loses a snapshot.

use crate::crash::explore;

#[test]
#[ignore = "slow"]
fn every_sync_is_necessary() {
    let sites = explore(None).unwrap_or_else(|violation| panic!("{violation}")).sites;
    assert_eq!(sites.len(), 7, "{sites:?}");
    for site in sites {
        assert!(site.file().starts_with("raft-snapshot/src/"), "{site}");
        assert!(explore(Some(site)).is_err(), "nothing is lost without the sync at {site}");
    }
}
