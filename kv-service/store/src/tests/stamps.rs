//! Wrong clocks, and what the hashes cover. The server's simulation compares stamps with a model.

use kv_client::TimeError;
use kv_client::command::Envelope;

use super::*;
use crate::revision_clock::MIN_PLAUSIBLE_TIME_MS;
use crate::{VERSION_8, encode_header, set_stamped};

const fn ms(seconds: u64) -> u64 {
    MIN_PLAUSIBLE_TIME_MS + seconds * 1000
}

/// Revision 2 is written at the first time.
fn written_at(times_ms: impl IntoIterator<Item = u64>) -> Store {
    let mut store = Store::new();
    store.state.cluster_version = VERSION_8;
    for time_ms in times_ms {
        let mut payload = encode_header(&Envelope::default(), false, Some(time_ms)).to_vec();
        set_stamped(&mut payload);
        put(b"key", b"value").encode(&mut payload).unwrap();
        apply_entry(&mut store, Entry { kind: EntryKind::Normal, payload });
    }
    store
}

#[test]
fn a_small_step_back_between_leaders_is_no_error() {
    let store = written_at([10, 20, 19, 30].map(ms));
    assert_eq!([5, 19, 20, 30].map(|time| store.revision_at(ms(time), Some(ms(40)))), [1, 2, 4, 5].map(Ok));
    assert_matches!(store.revision_at(ms(50), Some(ms(40))), Err(TimeError::Future { .. }));
}

#[test]
fn a_leader_whose_clock_is_ahead_causes_errors_but_no_wrong_revision() {
    let store = written_at([10, 20, 3622, 3623, 40, 50].map(ms));
    let at = |time, now| store.revision_at(ms(time), Some(ms(now)));
    assert_eq!([at(15, 60), at(45, 60), at(55, 60)], [2, 6, 7].map(Ok));
    for now in [60, 9000] {
        let message = at(25, now).unwrap_err().to_string();
        assert!(message.contains("from revision 3 at 2026-01-01T00:00:20.000Z to revision 4"), "{message}");
    }
    // Once that hour has passed, either clock may have been the wrong one.
    let Err(TimeError::Ambiguous { candidates }) = at(45, 9000) else { panic!("{:?}", at(45, 9000)) };
    assert_eq!(candidates.map(|candidate| candidate.revision), [3, 6]);
}

#[test]
fn a_leader_whose_clock_is_behind_causes_errors_but_no_wrong_revision() {
    let store = written_at([3610, 3620, 22, 23, 3640, 3650].map(ms));
    let at = |time| store.revision_at(ms(time), Some(ms(3660)));
    assert_matches!(at(3615), Err(TimeError::Ambiguous { .. }));
    assert_matches!(at(3630), Err(TimeError::Unknown { .. }));
    assert_eq!(at(3645), Ok(6));

    let unset = written_at([ms(10), ms(20), 5000, ms(40)]);
    assert_eq!(unset.stamps_of_keys([&b"key"[..]], 4)[&4].time_ms, None);
    assert_eq!(unset.revision_at(ms(15), None), Ok(2));
}

#[test]
fn the_state_hash_covers_stamps_but_the_hash_of_the_keys_does_not() {
    let [early, late] = [10, 20].map(|time| written_at([ms(time)]));
    assert_ne!(early.checkpoint(), late.checkpoint());
    assert_eq!([early.hash_at(0), early.hash_at(2)], [late.hash_at(0); 2]);
}
