//! Tests log replication `[Raft §5.3]`: how a leader sends entries, how logs become equal, and when entries
//! are committed. The file `paper_5_3_flow_control.rs` tests the speed of replication.

use raft_core::{Block, BlockBuilder, Effect, EntryKind, Halt, LogIndex, ProposeError, RoleName};

use crate::support::{
    HEARTBEAT, Network, Peer, append, append_blocks, blocks, commands, conflict, entry, heartbeat, matched,
};

/// `[Raft §5.3]` A leader appends a command to its log and sends it to all followers in parallel. The leader
/// does not wait for its own disk.
#[test]
fn a_leader_sends_a_command_to_all_followers_while_its_own_disk_writes() {
    let mut node = Peer::with_log(&[1, 1]).elected();
    for follower in [2, 3] {
        node.receives(follower, matched(2, 3));
    }
    node.disk_stalls();
    assert_eq!(node.proposes_all(&["x", "y"]), Ok(entry(2, 4)));
    for follower in [2, 3] {
        let [append] = &node.appends_to(follower)[..] else { panic!("one message") };
        assert_eq!(
            (append.prev_entry, commands(&append.blocks)),
            (entry(2, 3), vec!["x".into(), "y".into()])
        );
    }
    assert_eq!((node.log(), node.log_on_disk()), (vec![1, 1, 2, 2, 2], vec![1, 1, 2]));
}

/// Callers can propose only commands. If a configuration entry could be proposed like a command, it would
/// take effect on the followers, but not on the leader.
#[test]
fn only_commands_can_be_proposed() {
    let mut node = Peer::with_log(&[1]).elected();
    let last = node.last();
    for kind in [EntryKind::Configuration, EntryKind::NoOp] {
        let mut entries = BlockBuilder::new();
        entries.push(EntryKind::Normal, &[b"x"]);
        entries.push(kind, &[b"y"]);
        let mut split = entries.split();
        entries.push(EntryKind::Normal, &[b"z"]);
        assert_eq!(node.proposes_entries(split.split()), Err(ProposeError::NotCommands));
        assert_eq!(node.proposes_entries(split), Err(ProposeError::Empty));
        assert!(node.halt().is_none());
        assert!(entries.clone().finish(LogIndex(1), last.term).is_some());
    }
    assert_eq!((node.last(), node.voters()), (last, vec![1, 2, 3]));
    assert_eq!(node.proposes("x"), Ok(entry(2, 3)));
}

#[test]
fn an_empty_proposal_is_refused() {
    let mut node = Peer::with_log(&[1]).elected();
    assert_eq!(node.proposes_all(&[]), Err(ProposeError::Empty));
}

/// `[Raft §5.1]` Only the leader accepts commands. Other nodes refuse them and name the leader that they
/// know.
#[test]
fn a_node_that_is_not_leader_refuses_commands_and_names_the_leader() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(1);
    assert_eq!(node.proposes("x"), Err(ProposeError::NotLeader { leader: node.raft.leader_id() }));
    assert_eq!(node.leader(), Some(2));
    node.times_out();
    assert_eq!(
        node.proposes("x"),
        Err(ProposeError::NotLeader { leader: None }),
        "a pre-candidate has no leader"
    );
    assert_eq!(node.log(), [1]);
}

/// `[Raft Figure 2, AppendEntries RPC]` A follower refuses entries if it lacks the entry before them. The
/// follower's response names the last entry that both logs may have in common.
#[test]
fn a_follower_refuses_entries_that_do_not_follow_its_log() {
    for (prev, hint) in [
        (entry(2, 4), entry(2, 3)), // after the end of the log
        (entry(9, 9), entry(2, 3)),
        (entry(1, 3), entry(1, 2)), // the entry has another term
        (entry(3, 2), entry(1, 2)),
    ] {
        let mut node = Peer::with_log(&[1, 1, 2]);
        node.receives(2, append(9, prev, &[9], 9));
        assert_eq!(node.sent(), [(2, conflict(9, prev.index.0, hint))], "{prev}");
        assert_eq!((node.log(), node.commit()), (vec![1, 1, 2], 0), "{prev}");
    }
}

/// `[Raft §5.3]` A follower accepts entries if it has the entry before them. Both logs are then equal through
/// that entry.
#[test]
fn a_follower_accepts_entries_that_follow_its_log() {
    for prev in [entry(0, 0), entry(1, 1), entry(1, 2), entry(2, 3)] {
        let mut node = Peer::with_log(&[1, 1, 2]);
        node.receives(2, append(9, prev, &[], 0));
        assert_eq!(node.sent(), [(2, matched(9, prev.index.0))], "{prev}");
        assert_eq!(node.log(), [1, 1, 2], "{prev}");
    }
}

/// `[Raft Figure 2, AppendEntries RPC]` "If an existing entry conflicts with a new one (same index but
/// different terms), delete the existing entry and all that follow it. Append any new entries not already in
/// the log."
#[test]
fn a_follower_replaces_conflicting_entries_and_appends_new_ones() {
    for (prev, sent, log) in [
        (entry(2, 4), &[4, 4][..], &[1, 1, 2, 2, 4, 4][..]),
        (entry(2, 3), &[4], &[1, 1, 2, 4]),
        (entry(1, 2), &[3, 4], &[1, 1, 3, 4]),
        (entry(1, 2), &[2, 3], &[1, 1, 2, 3]),
        (entry(1, 1), &[4], &[1, 4]),
    ] {
        let mut node = Peer::with_log(&[1, 1, 2, 2]);
        node.receives(2, append(4, prev, sent, 0));
        assert_eq!((&node.log()[..], &node.log_on_disk()[..]), (log, log), "{sent:?} after {prev}");
        assert_eq!(node.sent(), [(2, matched(4, log.len() as u64))], "{sent:?} after {prev}");
    }
}

/// Regression test for openraft commit 9540c904. Invariant (truncate-on-conflict): if a delayed message
/// contains only entries that the follower already has, the follower keeps all later entries. The follower
/// may have acknowledged these later entries.
#[test]
fn a_delayed_message_removes_no_entries() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, append(4, entry(1, 1), &[4, 4, 4], 0));
    node.receives(2, append(4, entry(1, 1), &[4], 0));
    node.receives(2, append(4, entry(4, 2), &[], 0));
    assert_eq!(node.log(), [1, 4, 4, 4]);
    assert_eq!(node.sent().last(), Some(&(2, matched(4, 4))), "the acknowledged index does not decrease");
}

/// `[Raft §5.5]` A follower that receives a message twice writes nothing the second time.
#[test]
fn a_repeated_message_changes_nothing() {
    let mut node = Peer::with_log(&[1, 2]);
    let message = append(4, entry(1, 1), &[4, 4], 2);
    node.receives(2, message.clone());
    let (log, writes) = (node.log(), node.effects().len());
    assert!(writes > 0);
    node.receives(2, message);
    assert_eq!((node.log(), node.commit()), (log, 2));
    let wrote = node.effects().into_iter().any(|effect| matches!(effect, Effect::Write(_)));
    assert!(!wrote, "the second message causes no write");
    assert_eq!(node.sent(), [(2, matched(4, 3)), (2, matched(4, 3))]);
}

/// `[Raft Figure 2, Leaders]` An entry of the current term is committed once a majority has stored it.
#[test]
fn an_entry_commits_when_a_majority_has_it() {
    for (size, others_needed) in [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2), (6, 3), (7, 3)] {
        let mut net = Network::with_voters(size);
        net.elect(1);
        net.node(1).proposes("x").unwrap();
        for follower in 2..2 + others_needed {
            assert_eq!(net.node(1).commit(), 2, "{} followers of {size} nodes have the entry", follower - 1);
            net.deliver_between(1, follower);
        }
        assert_eq!(net.node(1).commit(), 3, "{size} voters");
        assert_eq!(net.node(1).applied(), [entry(1, 1), entry(2, 2), entry(2, 3)]);
    }
}

/// `[Raft §5.3]` Each message of the leader contains its commit index. Followers then apply the committed
/// entries in log order.
#[test]
fn followers_learn_the_commit_index_soon() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes("x").unwrap();
    net.deliver();
    assert_eq!(net.commits(), [3, 2, 2]);
    net.node(1).proposes("y").unwrap();
    net.deliver();
    assert_eq!(net.commits(), [4, 3, 3], "the next entries contain the commit index");
    let committed_at = net.node(1).now;
    net.node(1).timer_fires();
    net.deliver();
    assert_eq!(net.commits(), [4, 4, 4], "without new entries the leader sends it after a short delay");
    assert!(net.node(1).now.saturating_since(committed_at) <= HEARTBEAT / 50);
    net.node(1).proposes("z").unwrap();
    net.deliver();
    net.heartbeats(1, 1);
    assert_eq!(net.commits(), [5, 5, 5], "heartbeats contain the commit index too");
    let applied = [entry(1, 1), entry(2, 2), entry(2, 3), entry(2, 4), entry(2, 5)];
    for number in 1..=3 {
        assert_eq!(net.node(number).applied(), applied, "node {number}");
    }
}

/// Regression test for etcd#1203. Invariant (commit-what-matches): a follower commits entries only as far as
/// its log is known to equal the leader's log `[Raft Figure 2, AppendEntries RPC]`. The follower's later
/// entries may differ from those that the leader has committed.
#[test]
fn a_follower_commits_only_entries_that_match_the_leaders_log() {
    for (prev, sent, leader_commit, commit) in [
        (entry(1, 4), &[4][..], 3, 3),
        (entry(1, 4), &[4], 9, 5),
        (entry(1, 2), &[], 9, 2),
        (entry(1, 1), &[1], 4, 2),
        (entry(1, 2), &[1, 1], 3, 3),
        (entry(0, 0), &[], 3, 0),
    ] {
        let mut node = Peer::with_log(&[1, 1, 1, 1]);
        node.receives(2, append(4, prev, sent, leader_commit));
        assert_eq!(node.commit(), commit, "{sent:?} after {prev}, leader committed through {leader_commit}");
    }
}

/// A follower does not use the commit index of a new leader before it has compared its log with the new
/// leader's log.
#[test]
fn a_heartbeat_of_a_new_leader_commits_nothing_before_the_logs_are_compared() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, append(2, entry(1, 1), &[2, 2], 1));
    assert_eq!(node.commit(), 1);
    node.receives(3, heartbeat(3, 3));
    assert_eq!(node.commit(), 1, "entries 2 and 3 may differ from the committed ones");
    node.receives(3, append(3, entry(1, 1), &[3], 3));
    assert_eq!((node.log(), node.commit()), (vec![1, 3], 2));
}

/// Regression test for etcd/raft#138: a follower times out and requests pre-votes, but then hears from its
/// leader again. The follower still knows how far its log equals the leader's log, so a heartbeat is enough
/// to commit entries.
#[test]
fn a_follower_learns_the_commit_index_after_an_aborted_campaign_without_a_new_entry() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes("x").unwrap();
    net.deliver();
    net.node(3).times_out();
    assert_eq!(net.node(3).role(), RoleName::PreCandidate);
    net.deliver();
    net.heartbeats(1, 2);
    assert_eq!((net.node(3).role(), net.node(3).term()), (RoleName::Follower, 2));
    assert_eq!(net.commits(), [3, 3, 3]);
}

/// Invariant (commit-monotone): a follower keeps its commit index if a leader reports a lower one.
#[test]
fn a_commit_index_never_decreases() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2], 4));
    assert_eq!(node.commit(), 4);
    node.receives(2, append(2, entry(1, 1), &[2], 2));
    node.receives(2, heartbeat(2, 1));
    node.receives(3, append(3, entry(2, 4), &[3], 0));
    assert_eq!(node.commit(), 4);
}

/// `[Raft §5.3, Figure 7]` The leader of term 8 makes all logs equal to its own. The followers have the logs
/// of Figure 7: some lack entries (a, b), some have additional ones (c, d), and some both (e, f).
#[test]
fn figure_7_a_leader_makes_all_logs_equal() {
    let mut net = Network::with_logs(&[
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6],
        &[1, 1, 1, 4],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        &[1, 1, 1, 4, 4, 4, 4],
        &[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ]);
    net.elect(1);
    assert_eq!(net.node(1).term(), 8);
    net.heartbeats(1, 1);
    for (number, log) in (1..).zip(net.logs()) {
        assert_eq!(log, [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 8], "node {number}");
    }
    assert_eq!(net.commits(), [11; 7]);
}

/// `[Raft §5.3]` A new leader assumes that each follower has all entries of the leader's log. The leader
/// sends earlier entries to a follower only after that follower has refused a message.
#[test]
fn a_new_leader_first_sends_the_entries_after_its_last_one() {
    let mut node = Peer::with_log(&[1, 1, 1]).elected();
    let progress = node.progress(2);
    assert_eq!((progress.match_index, progress.next_index), (LogIndex(0), LogIndex(4)));
    node.receives(2, conflict(2, 3, entry(1, 1)));
    let [append] = &node.appends_to(2)[..] else { panic!("one message") };
    assert_eq!(
        (append.prev_entry, commands(&append.blocks)),
        (entry(1, 1), vec!["2@1".into(), "3@1".into(), String::new()])
    );
}

/// `[Raft §5.3]` The leader sends entries again until all followers have stored them, even after the entries
/// are committed.
#[test]
fn entries_are_sent_again_until_every_follower_has_them() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.isolate(3);
    for command in ["a", "b", "c"] {
        net.node(1).proposes(command).unwrap();
        net.deliver();
    }
    assert_eq!(net.node(1).commit(), 5);
    net.heartbeats(1, 10);
    net.heal();
    net.heartbeats(1, 2);
    assert_eq!(net.commits(), [5, 5, 5]);
    assert_eq!(net.node(3).applied().len(), 5);
}

/// If a message is lost, the leader sends its entries again, even if the transport does not report the loss.
#[test]
fn a_lost_message_is_sent_again() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes("lost").unwrap();
    net.deliver_between(1, 2);
    net.lose_messages();
    net.node(1).proposes("later").unwrap();
    net.deliver();
    assert_eq!(
        net.node(3).log(),
        [1, 2, 2, 2],
        "the follower refuses the next entries, so the leader reacts at once"
    );
    net.node(1).proposes("silent").unwrap();
    net.deliver_between(1, 2);
    net.lose_messages();
    net.heartbeats(1, 6);
    assert_eq!(
        net.node(3).log(),
        [1, 2, 2, 2, 2],
        "without new entries the leader reacts within an election timeout"
    );
}

/// A restarted follower does not know which of its entries are committed. The follower learns the commit
/// index from the next message of its leader, even if there is no new entry.
#[test]
fn a_restarted_follower_catches_up_without_a_new_entry() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes("x").unwrap();
    net.deliver();
    net.restart(3);
    assert_eq!(net.node(3).commit(), 0);
    net.heartbeats(1, 2);
    assert_eq!(net.node(3).commit(), 3);
    assert_eq!(net.node(3).applied().len(), 3, "the state machine starts empty");
}

/// Regression test for openraft#1795: a follower ignores a message whose entries have a gap, decreasing
/// terms, or a later term than the message. The follower sends no response.
#[test]
fn a_malformed_message_is_ignored() {
    let gap_after_prev = append_blocks(4, entry(1, 1), blocks(3, &[4]), 0);
    let gap_between_blocks = append_blocks(4, entry(1, 1), [blocks(2, &[4]), blocks(4, &[4])].concat(), 0);
    let decreasing_terms = append_blocks(4, entry(1, 1), [blocks(2, &[4]), blocks(3, &[3])].concat(), 0);
    let later_term = append(4, entry(1, 1), &[5], 0);
    let term_before_predecessor = append(4, entry(3, 2), &[2], 0);
    for message in [gap_after_prev, gap_between_blocks, decreasing_terms, later_term, term_before_predecessor]
    {
        let mut node = Peer::with_log(&[1, 3]);
        node.receives(2, message.clone());
        assert_eq!((node.log(), node.leader(), node.sent()), (vec![1, 3], None, vec![]), "{message:?}");
    }
}

/// `[Raft Figure 3]` A node stops if a leader sends an entry that contradicts a committed one. Such a
/// contradiction can occur only if a disk has lost data.
#[test]
fn a_node_stops_when_a_leader_contradicts_a_committed_entry() {
    for message in [append(4, entry(1, 1), &[4], 0), append(4, entry(4, 2), &[4], 0)] {
        let mut node = Peer::with_log(&[1]);
        node.receives(2, append(2, entry(1, 1), &[2, 2], 3));
        node.sent();
        node.receives(3, message.clone());
        let contradiction = match node.halt() {
            Some(Halt::CommittedEntryContradicted { committed, found, .. }) => (*committed, found.0),
            other => panic!("{other:?} after {message:?}"),
        };
        assert_eq!(contradiction, (entry(2, 2), 4));
        assert_eq!(node.log(), [1, 2, 2]);
        node.receives(3, heartbeat(4, 9));
        node.times_out();
        assert_eq!(node.sent(), [], "a stopped node sends no messages");
        assert!(node.raft.is_halted());
    }
}

/// Invariant (leader-append-only), `[Raft Figure 3]`: a leader never changes its log because of a message of
/// the current term or of an earlier one.
#[test]
fn a_leader_never_removes_or_changes_an_entry_of_its_log() {
    let mut node = Peer::with_log(&[1, 1, 1]).elected();
    node.proposes("x").unwrap();
    let log = node.log();
    for message in [
        append(2, entry(0, 0), &[2, 2, 2, 2, 2], 5),
        append(1, entry(1, 1), &[1], 5),
        conflict(2, 3, entry(1, 1)),
        matched(2, 2),
        matched(2, 99),
        heartbeat(1, 9),
    ] {
        node.receives(2, message);
    }
    assert_eq!((node.role(), node.log()), (RoleName::Leader, log));
}

/// All nodes have the commands in the order in which they were proposed, across batches and terms.
#[test]
fn commands_keep_their_order() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    for batch in [&["a", "b"][..], &["c"], &["d", "e", "f"]] {
        net.node(1).proposes_all(batch).unwrap();
    }
    net.deliver();
    net.elect(2);
    net.node(2).proposes("g").unwrap();
    net.deliver();
    for number in 1..=3 {
        let blocks: Vec<Block> = net.node(number).disk.log.blocks().cloned().collect();
        let all = commands(&blocks)[1..].concat();
        assert_eq!(all, "abcdefg", "node {number}");
    }
}
