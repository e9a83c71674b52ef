use super::*;

fn position(first: u64, last: u64, segment: u64) -> Position {
    Position { first: LogIndex(first), last: LogIndex(last), segment, offset: first * 4096, table_bytes: 0 }
}

fn change(kind: BatchKind, base: u64, position: Option<Position>) -> Change {
    Change { kind, base: LogIndex(base), position }
}

/// An index of three batches: entries 1..=4 and entry 5 in segment 1, and entries 6..=9 in segment 2.
fn index() -> Index {
    let mut index = Index::new(LogIndex::ZERO);
    for (position, base) in [(position(1, 4, 1), 0), (position(5, 5, 1), 4), (position(6, 9, 2), 5)] {
        index.apply(change(BatchKind::Append, base, Some(position)));
    }
    index
}

/// For each of the entries 1..=12, the first entry of its batch, or 0 if the entry is not in the log.
fn batches(index: &Index) -> Vec<u64> {
    (1..=12).map(|entry| index.find(LogIndex(entry)).map_or(0, |found| found.first.0)).collect()
}

#[test]
fn each_entry_is_found_in_its_batch() {
    assert_eq!(batches(&index()), [1, 1, 1, 1, 5, 6, 6, 6, 6, 0, 0, 0]);
    assert_eq!(index().find(LogIndex::ZERO), None);
}

#[test]
fn truncating_inside_a_batch_shortens_the_batch() {
    let mut index = index();
    index.apply(change(BatchKind::Truncate, 7, Some(position(8, 11, 2))));
    assert_eq!(batches(&index), [1, 1, 1, 1, 5, 6, 6, 8, 8, 8, 8, 0]);
    index.apply(change(BatchKind::Truncate, 3, None));
    assert_eq!(batches(&index), [1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    index.apply(change(BatchKind::Truncate, 0, None));
    assert_eq!(batches(&index), [0; 12]);
}

#[test]
fn a_reset_removes_all_entries() {
    let mut index = index();
    index.apply(change(BatchKind::Reset, 10, Some(position(11, 12, 2))));
    assert_eq!(batches(&index), [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 11, 11]);
    assert_eq!(index.base(), LogIndex(10));
}

/// A mark is an empty batch that records earlier batches as durable.
#[test]
fn marks_change_nothing() {
    let mut index = index();
    index.apply(change(BatchKind::Mark, 9, None));
    assert_eq!(batches(&index), batches(&self::index()));
}

#[test]
fn removing_the_oldest_segment_moves_the_base_to_its_last_entry() {
    let mut index = index();
    assert_eq!(index.last_in_oldest(1), Some(LogIndex(5)));
    assert_eq!(index.remove_oldest(1), LogIndex(5));
    assert_eq!(batches(&index), [0, 0, 0, 0, 0, 6, 6, 6, 6, 0, 0, 0]);
    index.apply(change(BatchKind::Reset, 20, Some(position(21, 22, 3))));
    assert_eq!(index.last_in_oldest(2), None);
    assert_eq!(index.remove_oldest(2), LogIndex(20), "a segment without entries does not move the base");
}

/// For each of the entries 1..=9, the segment from which it is read.
fn segments(index: &Index) -> Vec<u64> {
    (1..=9).map(|entry| index.find(LogIndex(entry)).map_or(0, |found| found.segment)).collect()
}

/// A fill is a batch that repairs corrupt entries.
#[test]
fn a_read_uses_the_newest_fill_and_stops_where_another_fill_starts() {
    let mut index = index();
    index.apply(change(BatchKind::Fill, 9, Some(position(3, 7, 3))));
    index.apply(change(BatchKind::Fill, 9, Some(position(4, 4, 4))));
    assert_eq!(segments(&index), [1, 1, 3, 4, 3, 3, 3, 2, 2]);
    let last = |entry| index.find(LogIndex(entry)).unwrap().last.0;
    assert_eq!([1, 3, 4, 5, 8].map(last), [2, 3, 4, 7, 9]);
}

#[test]
fn a_truncation_removes_fills_as_well() {
    let mut index = index();
    index.apply(change(BatchKind::Fill, 9, Some(position(3, 7, 3))));
    index.apply(change(BatchKind::Truncate, 5, Some(position(6, 9, 4))));
    assert_eq!(segments(&index), [1, 1, 3, 3, 3, 4, 4, 4, 4]);
    index.apply(change(BatchKind::Reset, 0, Some(position(1, 9, 5))));
    assert_eq!(segments(&index), [5; 9]);
}

#[test]
fn a_segment_stays_until_its_repaired_entries_are_compacted() {
    let mut index = index();
    index.apply(change(BatchKind::Fill, 9, Some(position(1, 6, 3))));
    assert_eq!(index.last_in_oldest(1), Some(LogIndex(5)), "the entries are still needed");
    assert_eq!(index.remove_oldest(1), LogIndex(5));
    assert_eq!(segments(&index), [0, 0, 0, 0, 0, 3, 2, 2, 2]);
    assert_eq!(index.remove_oldest(2), LogIndex(9));
    assert_eq!(segments(&index), [0; 9]);
}
