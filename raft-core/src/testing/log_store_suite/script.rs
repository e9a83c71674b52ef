//! The writes that the suite submits. All of them are valid writes that `Raft` could produce.

use crate::block::{Block, BlockBuilder, EntryKind};
use crate::storage::Write;
use crate::testing::dice::{draw, draw_below};
use crate::testing::single_entry_block;
use crate::testing::suite::configuration_payload;
use crate::types::{ClusterId, EntryId, HardState, LogIndex, NodeId, Term};

/// A named test scenario that consists of groups of writes. The suite submits each group's writes together, once all
/// earlier groups are durable.
pub(super) type Script = (&'static str, Vec<Vec<Write>>);

/// Writes that together use every field of [`Write`]. One check reopens the store after each group. Another
/// check crashes the store during the last group.
pub(super) fn scripts() -> Vec<Script> {
    let log = [configuration_block(1, 1, 3), block(1, 2, 6), block(2, 7, 10)];
    let prefix = vec![vec![vote(1, 0)], vec![with_vote(3, 1, append(log))]];
    let all = additions().into_iter().chain(truncations()).chain(resets());
    all.map(|(name, groups)| (name, [prefix.clone(), groups].concat())).collect()
}

fn additions() -> [Script; 4] {
    [
        (
            "appends",
            vec![
                vec![append([two_term_block(2, 3, 11, 14, 17)])],
                (18..30).map(|index| append([block(3, index, index)])).collect(),
                vec![append([block(3, 30, 31)]), append([block(3, 32, 32), block(3, 33, 49)])],
            ],
        ),
        (
            "votes",
            vec![
                vec![vote(4, 0)],
                vec![vote(4, 7), Write::default()],
                vec![vote(5, 0), vote(5, 2), vote(6, 1), vote(7, 0)],
            ],
        ),
        (
            "votes with entries",
            vec![vec![
                with_vote(4, 4, append([block(4, 11, 13)])),
                vote(5, 1),
                with_vote(6, 6, append([block(6, 14, 15)])),
            ]],
        ),
        (
            "fills",
            vec![vec![
                fill([block(1, 3, 4), block(2, 7, 9)]),
                with_vote(4, 4, truncate(9, [block(4, 9, 12)])),
                fill([configuration_block(1, 1, 3), block(4, 9, 10)]),
                append([block(4, 13, 14)]),
            ]],
        ),
    ]
}

fn truncations() -> [Script; 3] {
    [
        (
            "truncations",
            vec![
                // A truncation inside a block, with new entries in the same write.
                vec![truncate(9, [block(3, 9, 10)])],
                // A truncation at the start of a block, without new entries.
                vec![truncate(7, [])],
                vec![append([block(3, 7, 10)])],
                vec![
                    truncate(6, [block(3, 6, 12)]),
                    with_vote(4, 4, truncate(9, [block(4, 9, 10)])),
                    truncate(10, []),
                    with_vote(5, 5, truncate(2, [block(5, 2, 4)])),
                ],
            ],
        ),
        (
            "a log that becomes empty",
            vec![vec![truncate(3, [block(3, 3, 30)]), truncate(1, [])], vec![append([block(3, 1, 3)])]],
        ),
        (
            "configurations",
            vec![
                vec![append([
                    configuration_block(3, 11, 4),
                    block(3, 12, 13),
                    configuration_block(3, 14, 5),
                ])],
                vec![truncate(11, [])],
                vec![
                    append([configuration_block(3, 11, 4)]),
                    with_vote(4, 4, truncate(11, [configuration_block(4, 11, 5)])),
                ],
            ],
        ),
    ]
}

fn resets() -> [Script; 2] {
    let [ahead, further, inside] = [40, 90, 8].map(|index| EntryId::new(Term(3), LogIndex(index)));
    [
        (
            "a reset past the end of the log",
            vec![
                vec![reset(ahead, [])],
                vec![append([block(3, 41, 50)])],
                vec![with_vote(4, 0, reset(further, [block(3, 91, 92)])), vote(5, 1)],
            ],
        ),
        (
            "a reset at an index that holds a conflicting entry",
            vec![vec![append([block(3, 11, 12)]), with_vote(4, 0, reset(inside, [block(3, 9, 10)]))]],
        ),
    ]
}

pub(super) fn vote(term: u64, vote: u64) -> Write {
    with_vote(term, vote, Write::default())
}

/// Adds a term and a vote to `write`. Vote 0 stands for no vote.
pub(super) fn with_vote(term: u64, vote: u64, write: Write) -> Write {
    let (current_term, voted_for) = (Term(term), NodeId::new(vote));
    let hard_state = HardState { cluster_id: Some(ClusterId(0xC1)), current_term, voted_for };
    Write { hard_state: Some(hard_state), ..write }
}

pub(super) fn append(blocks: impl IntoIterator<Item = Block>) -> Write {
    Write { append: blocks.into_iter().collect(), ..Write::default() }
}

pub(super) fn truncate(from: u64, blocks: impl IntoIterator<Item = Block>) -> Write {
    Write { truncate_from: Some(LogIndex(from)), ..append(blocks) }
}

pub(super) fn reset(base: EntryId, blocks: impl IntoIterator<Item = Block>) -> Write {
    Write { reset: Some(base), ..append(blocks) }
}

pub(super) fn fill(blocks: impl IntoIterator<Item = Block>) -> Write {
    Write { fill: blocks.into_iter().collect(), ..Write::default() }
}

/// A block with the entries `from..=through` of `term`. Every seventh entry is a no-op. The others have distinct
/// payloads, some longer than a page.
pub(in crate::testing) fn block(term: u64, from: u64, through: u64) -> Block {
    let mut builder = BlockBuilder::new();
    for index in from..=through {
        if index % 7 == 3 {
            builder.push(EntryKind::NoOp, &[]);
        } else {
            builder.push(EntryKind::Normal, &[&payload(term, index)]);
        }
    }
    builder.finish(LogIndex(from), Term(term)).expect("a range of at least one entry")
}

/// A block that spans two terms: `first` for the entries before `split`, and `second` for the rest.
pub(super) fn two_term_block(first: u64, second: u64, from: u64, split: u64, through: u64) -> Block {
    let (head, tail) = (block(first, from, split - 1), block(second, split, through));
    let mut header = head.header();
    header.entries += tail.header().entries;
    header.payload_bytes += tail.header().payload_bytes;
    header.runs.push(tail.runs()[0]);
    let table = [&head.table()[..], tail.table()].concat();
    let payload = [&head.payload()[..], tail.payload()].concat();
    Block::from_parts(header, table.into(), payload.into()).expect("contiguous blocks can be merged")
}

/// The payload of a normal entry in [`block`].
pub(super) fn payload(term: u64, index: u64) -> Vec<u8> {
    let length = match draw(term, index, 0) % 8 {
        0 => 4096 + draw_below(term, index, 1, 2000),
        _ => 16 + draw_below(term, index, 2, 200),
    };
    let words = (0..length.div_ceil(8)).flat_map(|word| draw(term, index, 3 + word).to_le_bytes());
    words.take(length as usize).collect()
}

pub(super) fn configuration_block(term: u64, index: u64, voters: u64) -> Block {
    let id = EntryId::new(Term(term), LogIndex(index));
    single_entry_block(id, EntryKind::Configuration, &configuration_payload(voters))
}
