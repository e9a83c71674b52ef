//! Tests how a leader replicates its log `[Raft §5.3]`. A leader must find the last common entry quickly,
//! limit the messages in flight and the proposals, and read old entries from disk. A probe is an
//! AppendEntries with which the leader searches for the last common entry.

use std::assert_matches;
use std::io;
use std::sync::Arc;

use raft_core::message::AppendEntries;
use raft_core::storage::ReadFailure;
use raft_core::{
    Block, BlockBuilder, Effect, EntryKind, Halt, Input, LogIndex, Message, Options, ProposeError, RoleName,
    Term,
};

use crate::support::{
    Disk, ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, append, append_blocks, blocks, commands, conflict,
    entry, heartbeat, heartbeat_response, id, matched, options, request_vote, voters,
};

/// A leader of term 2. The logs of both followers equal its own log through entry 2, its no-op.
pub(crate) fn leader(options: Options) -> Peer {
    let mut node = Peer::with_log(&[1]).with_options(options).elected();
    node.receives(2, matched(2, 2));
    node.receives(3, matched(2, 2));
    node.sent();
    node
}

fn total_bytes(appends: &[AppendEntries]) -> usize {
    appends.iter().flat_map(|append| &append.blocks).map(Block::encoded_bytes).sum()
}

// The following tests check how the leader finds the last common entry.

/// Like `TestFastLogRejection` of etcd/raft: a leader finds the last common entry with one message per
/// conflicting term, rather than one per entry `[Raft §5.3]`.
#[test]
fn conflicting_entries_need_one_message_for_each_term() {
    let term_entries = |term: u64| std::iter::repeat_n(term, 10_000);
    let leader_log: Vec<u64> = [1].into_iter().chain((1..=10).flat_map(|n| term_entries(2 * n))).collect();
    let follower_log: Vec<u64> =
        [1].into_iter().chain((1..=10).flat_map(|n| term_entries(2 * n + 1))).collect();
    // All entries fit into one message, so the test counts only the messages that search for the last common
    // entry.
    let large_messages = Options { max_message_bytes: 8 << 20, ..options() };
    let mut net = Network::with_options(&large_messages, &[&leader_log, &follower_log, &leader_log]);
    net.cut(1, 2);
    net.elect(1);
    net.heal();
    net.time_passes(HEARTBEAT);
    net.node(1).ticks();
    let messages = net.deliver_between(1, 2);
    let probes = messages.iter().filter(|message| matches!(message, Message::AppendEntries(_))).count();
    assert_eq!(net.node(2).log(), net.node(1).log());
    assert!(probes <= 12, "{probes} rounds for ten terms");
}

/// Regression test for yugabyte#32876: a leader overwrites conflicting entries even if each message holds
/// only one entry. The follower's refusal names the last entry that both logs may have in common.
#[test]
fn conflicting_entries_are_overwritten_even_by_messages_of_one_entry() {
    let options = Options { max_message_bytes: 1, max_inflight_messages: 1, ..options() };
    let conflicting_log: Vec<u64> = [1].into_iter().chain([2; 40]).collect();
    let mut net = Network::with_options(&options, &[&[1, 3, 3, 3], &conflicting_log, &[1, 3, 3, 3]]);
    net.elect(1);
    net.heartbeats(1, 1);
    assert_eq!(net.logs(), vec![vec![1, 3, 3, 3, 4]; 3]);
}

/// Regression test for CCF#5325: a follower counts towards committing an entry only after it has acknowledged
/// the entry. A refusal names an entry at which the logs may match (the hint), but does not prove a match.
#[test]
fn a_hint_is_not_a_match() {
    let mut node = Peer::with_log(&[1, 1, 1]).elected();
    node.receives(2, conflict(2, 3, entry(1, 2)));
    node.receives(3, conflict(2, 3, entry(1, 2)));
    let progress = node.progress(2);
    assert_eq!((progress.match_index, progress.next_index), (LogIndex(0), LogIndex(3)));
    assert_eq!(node.commit(), 0);
}

/// Regression test for etcd/raft#149, openraft commit cecb5de8 and openraft#1500. Invariant (progress): late
/// and repeated responses do not lower the match index of a follower. The exception is a late refusal that the
/// leader mistakes for the response to its current probe (see `lost_entries.rs`). The next entry to send is
/// always after the match index.
#[test]
fn late_responses_do_not_lower_the_match_index() {
    let mut node = leader(options());
    node.proposes_all(&["a", "b", "c"]).unwrap();
    node.receives(2, matched(2, 5));
    for stale in [conflict(2, 5, entry(1, 1)), matched(2, 2), matched(2, 4), conflict(2, 1, entry(0, 0))] {
        node.receives(2, stale.clone());
        let progress = node.progress(2);
        // An acknowledgement before the match index makes the leader probe the follower, which may have
        // restarted. So check only the indexes, not `progress.state`.
        assert_eq!((progress.match_index, progress.next_index), (LogIndex(5), LogIndex(6)), "{stale:?}");
    }
    // The follower refuses entries in flight. The leader sends them again, starting after the match index.
    node.proposes("d").unwrap();
    node.proposes("e").unwrap();
    node.receives(2, conflict(2, 6, entry(1, 1)));
    let progress = node.progress(2);
    assert_eq!(
        (progress.match_index, progress.next_index, progress.state),
        (LogIndex(5), LogIndex(6), "probe")
    );
}

#[test]
fn a_refusal_of_a_past_probe_is_ignored() {
    let mut node = Peer::with_log(&[1, 1, 1, 1, 1]).elected();
    node.receives(2, conflict(2, 5, entry(1, 3)));
    node.sent();
    node.receives(2, conflict(2, 5, entry(1, 1)));
    assert_eq!(node.progress(2).next_index, LogIndex(4));
    assert_eq!(node.sent(), [], "the probe in flight is not repeated");
}

#[test]
fn an_acknowledgement_beyond_the_leaders_log_is_ignored() {
    let mut node = leader(options());
    node.receives(2, matched(2, 99));
    node.receives(3, matched(2, 99));
    assert_eq!((node.progress(2).match_index, node.commit()), (LogIndex(2), 2));
    assert_eq!(node.halt().map(ToString::to_string), None);
}

/// Like `TestLogReplicationWithReorderedMessage` of etcd/raft: a follower gets all entries even if the
/// messages arrive in reverse order.
#[test]
fn a_follower_gets_all_entries_although_messages_are_reordered() {
    let mut net = Network::with_voters(2);
    net.elect(1);
    for command in ["a", "b", "c"] {
        net.node(1).proposes(command).unwrap();
    }
    let mut messages = net.node(1).sent_to(2);
    messages.reverse();
    for message in messages {
        net.node(2).receives(1, message);
    }
    net.deliver();
    assert_eq!(net.node(2).log(), [1, 2, 2, 2, 2]);
    assert_eq!(net.node(1).commit(), 5);
}

/// Like `heartbeat_resp_recovers_from_probing.txt` of etcd/raft: the leader stops probing for the last common
/// entry when a response shows that the follower has all entries. The leader then sends new entries without
/// waiting for responses.
#[test]
fn probing_ends_when_an_up_to_date_follower_responds() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).step(Input::Unreachable(id(2)));
    assert_eq!(net.node(1).progress(2).state, "probe");
    net.heartbeats(1, 1);
    assert_eq!(net.node(1).progress(2).state, "replicate");
}

/// Regression test for etcd#21178: if a leader's commit index is after the end of the follower's log, the
/// follower commits only the entries that match the leader's log.
#[test]
fn a_commit_index_after_the_end_of_the_log_is_harmless() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, heartbeat(2, 1_000));
    node.receives(2, append(2, entry(1, 1), &[], 1_000));
    node.receives(2, heartbeat(2, 1_000));
    assert_eq!((node.commit(), node.applied().len()), (1, 1));
}

// The following tests check the window: the limit on unanswered AppendEntries to one follower.

/// A leader sends several messages without waiting for responses. The window (`max_inflight_messages`) limits
/// the number of unanswered messages.
#[test]
fn a_leader_pipelines_messages_up_to_the_window() {
    let mut node = leader(Options { max_inflight_messages: 3, ..options() });
    for command in ["a", "b", "c", "d", "e"] {
        node.proposes(command).unwrap();
    }
    let sent: Vec<_> = node.appends_to(2).iter().flat_map(|append| commands(&append.blocks)).collect();
    assert_eq!(sent, ["a", "b", "c"]);
    node.receives(2, matched(2, 4));
    let sent: Vec<_> = node.appends_to(2).iter().map(|append| commands(&append.blocks)).collect();
    assert_eq!(
        sent,
        [["d", "e"]],
        "the acknowledgement allows another message, which holds all waiting entries"
    );
    assert_eq!(node.appends_to(3).len(), 3, "each follower has its own window");
}

/// A leader that does not know the last common entry sends one message, and waits for the response.
#[test]
fn a_leader_sends_one_probe_at_a_time() {
    let mut node = Peer::with_log(&[1, 1]).elected();
    for command in ["a", "b"] {
        node.proposes(command).unwrap();
    }
    assert_eq!(node.appends_to(2), [], "the message with the no-op is not answered yet");
    node.receives(2, matched(2, 3));
    assert_eq!(node.appends_to(2).len(), 1);
}

/// A message holds as many blocks (batches of entries) as fit into its size limit, but at least one.
#[test]
fn a_message_holds_as_many_blocks_as_its_limit_allows() {
    let block_bytes = blocks(3, &[2])[0].encoded_bytes();
    let mut node = leader(Options { max_message_bytes: 2 * block_bytes, ..options() });
    node.step(Input::Unreachable(id(2)));
    for _ in 0..5 {
        node.proposes("3@2").unwrap();
    }
    node.heartbeats();
    node.receives(2, matched(2, 2));
    let counts: Vec<_> = node.appends_to(2).iter().map(|append| append.blocks.len()).collect();
    assert_eq!(counts, [0, 2, 2, 1], "the empty probe, and the messages after its response");
    node.proposes(&"x".repeat(10 * block_bytes)).unwrap();
    assert_eq!(node.appends_to(2).len(), 1, "a message holds at least one block");
}

/// Regression test for etcd#14633: a leader sends entries to a failed follower until it reaches the in-flight
/// limit. After that, the leader sends one message per election timeout.
#[test]
fn a_failed_follower_gets_one_message_per_election_timeout() {
    let block_bytes = blocks(3, &[2])[0].encoded_bytes();
    let window = 4 * block_bytes;
    let mut node =
        leader(Options { max_message_bytes: block_bytes, max_inflight_bytes: window, ..options() });
    let mut sent = Vec::new();
    for round in 0..50 {
        node.proposes("3@2").unwrap();
        node.time_passes(HEARTBEAT);
        node.heartbeats();
        node.receives(3, matched(2, round + 3));
        sent.extend(node.appends_to(2));
    }
    let after_the_window = &sent[4..];
    assert_eq!(total_bytes(&sent[..4]), window);
    let probed_entries: Vec<_> = after_the_window.iter().map(|append| append.prev_entry).collect();
    assert!(
        probed_entries.iter().all(|prev| *prev == entry(2, 6)),
        "each probe asks for the last entry in flight: {probed_entries:?}"
    );
    assert_eq!(total_bytes(after_the_window), 0);
    assert!(
        (7..=10).contains(&probed_entries.len()),
        "{} probes in ten election timeouts",
        probed_entries.len()
    );
}

/// Regression test for etcd/raft#54: when the transport reports a follower as unreachable, the messages in
/// flight to that follower no longer count towards the in-flight limit.
#[test]
fn the_window_is_empty_after_a_follower_was_unreachable() {
    let mut node = leader(Options { max_inflight_messages: 2, ..options() });
    for round in 0..5 {
        node.proposes("a").unwrap();
        node.proposes("b").unwrap();
        node.step(Input::Unreachable(id(2)));
        node.heartbeats();
        node.receives(3, heartbeat_response(2, 0));
        node.sent();
        node.receives(2, matched(2, node.last().index.0));
        for command in ["c", "d", "e"] {
            node.proposes(command).unwrap();
        }
        assert_eq!(node.appends_to(2).len(), 2, "round {round}");
        node.receives(2, matched(2, node.last().index.0));
        node.receives(3, matched(2, node.last().index.0));
        node.sent();
    }
}

/// Regression test for openraft#584, #471 and #216: a follower gets all entries although only one small
/// message may be in flight, messages are lost, and the follower restarts. The follower's match index never
/// decreases.
#[test]
fn a_follower_gets_all_entries_through_the_smallest_window() {
    let smallest =
        Options { max_message_bytes: 1, max_inflight_messages: 1, max_inflight_bytes: 1, ..options() };
    let mut net = Network::with_options(&smallest, &[&[1], &[1], &[1]]);
    net.elect(1);
    let mut before = LogIndex(0);
    for round in 0..60 {
        net.node(1).proposes_all(&["a", "b"]).unwrap();
        match round % 7 {
            3 => net.lose_messages(),
            5 => net.restart(2),
            _ => {}
        }
        net.heartbeats(1, 1);
        let match_index = net.node(1).progress(2).match_index;
        assert!(match_index >= before, "the match index fell from {before} to {match_index}");
        before = match_index;
    }
    net.heartbeats(1, 12);
    assert_eq!(net.commits(), [122; 3]);
}

// The following tests check the limits for proposals.

/// A leader refuses proposals while the uncommitted entries exceed a limit. The error contains the size of
/// these entries and the limit. After a commit the leader accepts proposals again.
#[test]
fn a_leader_with_too_much_uncommitted_is_busy() {
    let mut node = leader(Options { max_uncommitted_bytes: 1_000, ..options() });
    node.proposes(&"x".repeat(600)).unwrap();
    let Err(ProposeError::Busy { uncommitted, limit }) = node.proposes(&"y".repeat(600)) else {
        panic!("the proposal was accepted");
    };
    assert!((600..700).contains(&uncommitted) && limit == 1_000, "{uncommitted} of {limit}");
    assert_eq!(node.last(), entry(2, 3), "a refused proposal is not appended");
    node.receives(2, matched(2, 3));
    assert_eq!(node.proposes(&"y".repeat(600)), Ok(entry(2, 4)));
}

/// A leader without uncommitted entries accepts a batch of any size. Otherwise the leader could never accept
/// a batch above the limit.
#[test]
fn a_batch_above_the_limit_is_accepted_when_all_entries_are_committed() {
    let mut node = leader(Options { max_uncommitted_bytes: 10, ..options() });
    assert_eq!(node.proposes(&"x".repeat(600)), Ok(entry(2, 3)));
    assert_matches!(node.proposes("y"), Err(ProposeError::Busy { .. }));
}

/// Regression test for etcd/raft#11: uncommitted entries of earlier leaders also count towards a new leader's
/// `max_uncommitted_bytes`.
#[test]
fn uncommitted_entries_of_earlier_terms_count() {
    let options = Options { max_uncommitted_bytes: 1_000, ..options() };
    let mut node = Peer::with_log(&[1]).with_options(options);
    let mut large = BlockBuilder::new();
    large.push(EntryKind::Normal, &["x".repeat(600).as_bytes()]);
    let large = large.finish(LogIndex(2), Term(2)).unwrap();
    node.receives(2, append_blocks(2, entry(1, 1), vec![large], 1));
    node.time_passes(ELECTION_TIMEOUT);
    node = node.elected();
    assert_matches!(node.proposes(&"y".repeat(600)), Err(ProposeError::Busy { .. }));
    node.receives(2, matched(3, 3));
    assert_eq!(node.commit(), 3);
    node.proposes(&"y".repeat(600)).unwrap();
}

/// Regression test for etcd#10199: uncommitted entries that another leader has removed no longer count
/// towards `max_uncommitted_bytes`.
#[test]
fn uncommitted_entries_that_were_truncated_do_not_count() {
    let mut node = leader(Options { max_uncommitted_bytes: 1_000, ..options() });
    node.proposes(&"x".repeat(600)).unwrap();
    node.receives(2, append(3, entry(2, 2), &[3, 3], 2));
    assert_eq!(node.log(), [1, 2, 3, 3]);
    node.time_passes(ELECTION_TIMEOUT);
    node = node.elected();
    node.proposes(&"y".repeat(600)).unwrap();
    node.receives(2, matched(4, node.last().index.0));
    assert_eq!(node.commit(), node.last().index.0);
    node.proposes(&"z".repeat(600)).unwrap();
}

// The following tests check how nodes use entries that are only on disk.

/// A leader keeps only its newest entries in memory. If a follower lacks older entries, the leader reads them
/// from disk.
#[test]
fn older_entries_are_read_back_from_the_log() {
    let small = Options { cache_bytes: 0, max_message_bytes: 100, ..options() };
    let log = [1, 1, 1, 2, 2, 2, 2];
    let mut net = Network::with_options(&small, &[&log, &[1], &log]);
    net.elect(1);
    net.heartbeats(1, 2);
    assert_eq!(net.node(2).log(), [1, 1, 1, 2, 2, 2, 2, 3]);
    let on_disk = net.node(1).disk_ids();
    assert_eq!(net.node(2).applied(), on_disk);
    let reads = net.node(1).effects().into_iter().filter(|effect| matches!(effect, Effect::Read(_)));
    assert!(reads.count() > 2);
}

/// A leader of term 3 with the log `[1, 2, 2, 2]` and no cache. The leader has started a disk read of the
/// entries that follower 2 lacks, and the read is still pending.
fn leader_with_pending_read() -> Peer {
    let mut node =
        Peer::with_log(&[1, 2, 2, 2]).with_options(Options { cache_bytes: 0, ..options() }).elected();
    node.reads_stall();
    node.receives(2, conflict(3, 4, entry(1, 1)));
    let [request] = node.pending_reads()[..] else { panic!("one read") };
    assert_eq!(request.from, LogIndex(2));
    node
}

/// While a leader reads entries from disk for a follower, it starts no second read for the same follower.
#[test]
fn a_leader_runs_one_read_at_a_time_for_a_follower() {
    let mut node = leader_with_pending_read();
    node.heartbeats();
    node.proposes("x").unwrap();
    assert_eq!(node.pending_reads().len(), 1);
    node.log_read_completes(None);
    assert_eq!(node.appends_to(2).len(), 1);
}

/// Regression test for openraft#1795: if a disk read returns entries that are not in the leader's log, the
/// leader sends none of them and repeats the read. The entries may have been overwritten during the read.
#[test]
fn a_read_that_returns_the_wrong_entries_is_retried() {
    for wrong_blocks in
        [blocks(2, &[3, 3, 3]), blocks(3, &[2, 2]), blocks(2, &[2, 2, 2, 2, 2, 2]), Vec::new()]
    {
        let mut node = leader_with_pending_read();
        node.log_read_completes(Some(wrong_blocks.clone()));
        assert_eq!(node.appends_to(2), [], "{wrong_blocks:?}");
        assert_eq!(node.pending_reads().len(), 1, "{wrong_blocks:?}");
        node.log_read_completes(None);
        let [append] = &node.appends_to(2)[..] else { panic!("one message") };
        assert_eq!((append.prev_entry, append.last_index()), (entry(1, 1), LogIndex(5)));
    }
}

/// Regression test from openraft's document `log_stream.md`: a node loses its leadership and wins it again
/// while a read of its log is running. The node does not send the entries of that read, because its log may
/// have changed.
#[test]
fn a_read_from_an_earlier_term_is_ignored() {
    let mut node = leader_with_pending_read();
    node.receives(3, append(4, entry(1, 1), &[4, 4, 4], 0));
    assert_eq!(node.log(), [1, 4, 4, 4]);
    node.time_passes(ELECTION_TIMEOUT);
    node = node.elected();
    node.receives(2, conflict(5, 4, entry(1, 1)));
    node.sent();
    node.log_read_completes(Some(blocks(2, &[2, 2, 2])));
    assert_eq!(node.sent(), [], "entries of term 2 are no longer in the log");
    assert_eq!((node.role(), node.pending_reads().len()), (RoleName::Leader, 1));
}

/// Regression test for openraft#1795: if a leader cannot read an entry that a follower needs, it sends no
/// other entry instead. The leader transfers leadership to another node.
#[test]
fn an_unreadable_entry_is_not_sent_and_the_leader_transfers_leadership() {
    let mut node = leader_with_pending_read();
    let [request] = node.pending_reads()[..] else { panic!("one read") };
    let reason = Arc::new(io::Error::other("damaged"));
    let answer = Err(ReadFailure::Damaged { index: LogIndex(3), reason });
    node.step(Input::LogRead { id: request.id, answer });
    assert_eq!(node.appends_to(2), []);
    node.heartbeats();
    assert!(node.raft.transferring_to().is_some());
}

/// The only node of a cluster stops if it cannot read an entry that it must apply, because no other node can
/// send the entry.
#[test]
fn an_unreadable_entry_to_apply_stops_a_single_node() {
    let mut node = Peer::start(1, options(), Disk::with_log(&voters([1]), &[1, 1, 1]));
    node.reads_stall();
    node.times_out();
    let [request] = node.pending_reads()[..] else { panic!("one read") };
    let reason = Arc::new(io::Error::other("damaged"));
    let answer = Err(ReadFailure::Damaged { index: LogIndex(1), reason });
    node.step(Input::LogRead { id: request.id, answer });
    assert_matches!(node.halt(), Some(Halt::LogUnreadable { from: LogIndex(1), .. }), "{:?}", node.halt());
    assert_eq!(node.applied(), []);
}

/// If the state machine is slow, the node passes it only a limited number of entries at a time.
#[test]
fn a_slow_state_machine_gets_a_limited_number_of_entries() {
    let block_bytes = blocks(3, &[2])[0].encoded_bytes();
    let mut node =
        leader(Options { max_applying_bytes: 2 * block_bytes, max_message_bytes: block_bytes, ..options() });
    node.applying_stalls();
    for _ in 0..10 {
        node.proposes("3@2").unwrap();
    }
    node.receives(2, matched(2, 12));
    assert_eq!((node.commit(), node.last_applied()), (12, LogIndex(4)));
    node.applying_recovers();
    assert_eq!(node.last_applied(), LogIndex(12));
}

/// A leader that refuses a vote request keeps the replication progress of its followers.
#[test]
fn a_vote_request_does_not_disturb_replication() {
    let mut node = leader(options());
    node.proposes("x").unwrap();
    let before = node.raft.status();
    node.receives(3, request_vote(7, entry(6, 9)));
    assert_eq!(node.raft.status(), before);
}

/// A node that was down during an election gets only the entries that it lacks. The new leader sends neither
/// a snapshot nor its whole log.
#[test]
fn a_node_that_returns_after_an_election_gets_what_it_lacks() {
    let options = Options { retained_entries: 60, ..options() };
    let mut net = Network::with_options(&options, &[&[1; 100], &[1; 100], &[1; 100]]);
    net.elect(1);
    net.heartbeats(1, 2);
    net.crash(3);
    for _ in 0..10 {
        net.node(1).proposes("x").unwrap();
        net.deliver();
    }
    net.heartbeats(1, 2);
    net.node(1).transfers_to(Some(2)).unwrap();
    net.deliver();
    net.heartbeats(2, 8);
    (1..=2).for_each(|number| net.node(number).takes_snapshot());
    net.node(2).effects();
    net.restart(3);
    net.time_passes(HEARTBEAT);
    net.node(2).heartbeats();
    let messages = net.deliver_between(2, 3);
    let appends = messages.iter().filter_map(|message| match message {
        Message::AppendEntries(append) => Some((append.prev_entry.index, append.last_index())),
        _ => None,
    });
    assert!(appends.clone().all(|(prev, _)| prev >= LogIndex(101)), "{:?}", appends.collect::<Vec<_>>());
    assert_eq!((net.node(3).last(), net.node(2).take_snapshot_targets()), (net.node(2).last(), vec![]));
}

/// On a slow link, delivering all in-flight messages takes longer than an election timeout. The leader
/// retransmits nothing as long as acknowledgements continue to arrive.
#[test]
fn a_slow_link_gets_no_entry_twice() {
    let mut node = leader(Options { max_inflight_messages: 20, ..options() });
    (0..20).for_each(|_| assert!(node.proposes("x").is_ok()));
    assert_eq!(node.appends_to(2).len(), 20);
    for index in 3..23 {
        node.time_passes(HEARTBEAT);
        node.heartbeats();
        node.receives(2, matched(2, index));
        assert_eq!(node.appends_to(2).len(), 0, "after the acknowledgement of entry {index}");
    }
}

/// Entries can be committed before they are durable on the leader. Such entries stay in the leader's memory,
/// so they still count towards `max_uncommitted_bytes`.
#[test]
fn a_leader_refuses_proposals_while_too_many_wait_for_its_own_disk() {
    let mut node = leader(Options { max_uncommitted_bytes: 1, ..options() });
    node.disk_stalls();
    node.proposes("x").unwrap();
    [2, 3].into_iter().for_each(|peer| node.receives(peer, matched(2, 3)));
    assert_matches!((node.commit(), node.proposes("y")), (3, Err(ProposeError::Busy { .. })));
    node.disk_recovers();
    node.proposes("y").unwrap();
}
