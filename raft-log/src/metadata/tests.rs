use std::assert_matches;
use std::path::Path;

use super::*;

fn slot(generation: u64, term: u64) -> Slot {
    let hard_state = HardState { current_term: Term(term), ..HardState::default() };
    Slot { generation, node_id: NodeId::new(1).unwrap(), hard_state }
}

const TORN: Result<Slot, PageFault> = Err(PageFault::Checksum { found: 1, expected: 2 });

/// Recovers from the given contents of the four slots. Returns the newest term and the numbers of the slots to rewrite,
/// or as an error, the two slots of a pair whose copies are both corrupt.
fn recover(slots: [Result<Slot, PageFault>; 4]) -> Result<(u64, Vec<usize>), [usize; 2]> {
    match select_newest(&slots, Path::new("meta")) {
        Ok((newest, repairs)) => {
            Ok((newest.hard_state.current_term.0, repairs.0.iter().map(|(number, _)| *number).collect()))
        }
        Err(OpenError::MetadataDamaged { slots, .. }) => Err(slots),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_slot_is_read_back_with_and_without_vote_and_cluster() {
    let hard_states = [
        HardState::default(),
        HardState {
            cluster_id: Some(ClusterId(u128::MAX - 1)),
            current_term: Term(9),
            voted_for: NodeId::new(4),
        },
        HardState { cluster_id: Some(ClusterId(0)), current_term: Term(u64::MAX), voted_for: None },
    ];
    for hard_state in hard_states {
        for number in 0..SLOTS {
            let slot = Slot { hard_state, ..slot(4 + number as u64 % 2, 0) };
            assert_eq!(Slot::decode(slot.encode(number), number), Ok(slot));
        }
    }
}

#[test]
fn a_misplaced_slot_or_a_flipped_bit_is_invalid() {
    let bytes = slot(6, 3).encode(2);
    for number in [0, 1, 3] {
        assert!(Slot::decode(bytes, number).is_err(), "{number}");
    }
    for bit in 0..PAGE * 8 {
        let mut bytes = bytes;
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(Slot::decode(bytes, 2).is_err(), "{bit}");
    }
}

/// Each update has a generation number and is written to a pair of slots: even generations to slots 0 and 2, odd ones
/// to slots 1 and 3. The assertions follow the write of generation 6 step by step.
#[test]
fn a_crash_during_an_update_leaves_the_old_generation_or_the_new_one() {
    let (oldest, old, new) = (Ok(slot(4, 4)), Ok(slot(5, 5)), Ok(slot(6, 6)));
    assert_eq!(recover([oldest, old, oldest, old]), Ok((5, vec![])));
    assert_eq!(recover([TORN, old, oldest, old]), Ok((5, vec![0])));
    assert_eq!(recover([new, old, oldest, old]), Ok((6, vec![2])));
    assert_eq!(recover([new, old, TORN, old]), Ok((6, vec![2])));
    assert_eq!(recover([new, old, new, old]), Ok((6, vec![])));
}

#[test]
fn a_durable_generation_survives_the_loss_of_one_copy_but_not_of_both() {
    let (old, new) = (Ok(slot(5, 5)), Ok(slot(6, 6)));
    assert_eq!(recover([TORN, old, new, old]), Ok((6, vec![0])));
    assert_eq!(recover([new, old, TORN, old]), Ok((6, vec![2])));
    assert_eq!(
        recover([Ok(slot(4, 4)), old, new, old]),
        Ok((6, vec![0])),
        "the disk lost the write to slot 0"
    );
    assert_eq!(recover([TORN, old, TORN, old]), Err([0, 2]));
    assert_eq!(
        recover([new, TORN, new, TORN]),
        Err([1, 3]),
        "the corrupt pair may have held a newer generation"
    );
    assert_eq!(recover([new, TORN, TORN, old]), Ok((6, vec![2, 1])));
}

#[test]
fn metadata_of_two_nodes_in_one_file_is_refused() {
    let other = Slot { node_id: NodeId::new(2).unwrap(), ..slot(5, 5) };
    let (local, other) = (Ok(slot(6, 6)), Ok(other));
    let error = select_newest(&[local, other, local, other], Path::new("meta")).map(drop).unwrap_err();
    assert_matches!(error, OpenError::MetadataMixed { .. });
}
