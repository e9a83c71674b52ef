use raft_core::Term;

use super::*;

fn id(index: u64, term: u64) -> EntryId {
    EntryId::new(Term(term), LogIndex(index))
}

fn run(first: u64, term: u64) -> TermRun {
    TermRun { first: LogIndex(first), term: Term(term) }
}

/// A span with entries 11 and 12 in term 3, and 13 to 15 in term 5. Its base (the entry before the first) is entry 10
/// in term 2.
fn span() -> Span {
    let mut span = Span::new(id(10, 2));
    span.append(&[run(11, 3)], id(12, 3));
    span.append(&[run(13, 5)], id(14, 5));
    span.append(&[run(15, 5)], id(15, 5));
    span
}

#[test]
fn consecutive_runs_of_one_term_are_joined() {
    assert_eq!(span().runs(), [run(11, 3), run(13, 5)]);
    assert_eq!((span().base(), span().last()), (id(10, 2), id(15, 5)));
}

#[test]
fn every_entry_from_the_base_to_the_last_is_found_by_its_index() {
    let terms: Vec<_> =
        (8..18).map(|index| span().entry(LogIndex(index)).map(|entry| entry.term.0)).collect();
    let (none, two, three, five) = (None, Some(2), Some(3), Some(5));
    assert_eq!(terms, [none, none, two, three, three, five, five, five, none, none]);
}

#[test]
fn the_next_entry_needs_the_next_index_and_the_same_or_a_later_term() {
    assert!(span().is_followed_by(id(16, 5)) && span().is_followed_by(id(16, 9)));
    assert!(!span().is_followed_by(id(16, 4)) && !span().is_followed_by(id(17, 5)));
}

#[test]
fn truncation_and_compaction_at_any_index_keep_the_remaining_entries() {
    for index in 10..=15 {
        let entry = span().entry(LogIndex(index)).unwrap();
        let mut front = span();
        front.truncate_after(entry);
        let mut back = span();
        back.remove_through(entry);
        assert_eq!((front.base(), front.last()), (id(10, 2), entry));
        assert_eq!((back.base(), back.last()), (entry, id(15, 5)));
        for other in 10..=15 {
            let original = span().entry(LogIndex(other));
            assert_eq!(front.entry(LogIndex(other)), original.filter(|_| other <= index));
            assert_eq!(back.entry(LogIndex(other)), original.filter(|_| other >= index));
        }
        for part in [front, back] {
            assert_eq!(part.runs().is_empty(), part.base() == part.last());
            assert!(part.runs().is_sorted_by(|left, right| left.first < right.first));
            assert!(part.runs().first().is_none_or(|run| run.first == part.base().index.next()));
        }
    }
}
