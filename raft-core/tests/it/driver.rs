//! Tests [`Driver`](raft_core::Driver) with simulated stores: the outcomes of proposals and reads.

use std::assert_matches;

use raft_core::StartError;
use raft_core::driver::Event;
use raft_core::error::{ProposeError, ReadError};
use raft_core::testing::sim_snapshots::SnapshotImage;
use raft_core::transport::TransportEvent;
use raft_core::{Block, LogIndex, Options, OptionsError, RoleName};

use crate::support::ledger::COSTLY;
use crate::support::{Disk, DriverNode, ELECTION_TIMEOUT, Network, Settings, entry, id, options, voters};

// The following tests check proposals.

/// The caller of a proposal gets the reply of the state machine once the entry is committed and applied.
#[test]
fn a_proposal_returns_the_reply_of_the_state_machine() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    let [a, b] = ["a", "b"].map(|command| cluster.node(1).proposes(command));
    cluster.node(1).settles();
    assert_eq!(
        (cluster.node(1).outcome(a), cluster.node(1).outcome(b)),
        (None, None),
        "one disk of three is no majority"
    );
    cluster.deliver();
    assert_eq!((cluster.node(1).outcome(a), cluster.node(1).outcome(b)), (Some(Ok(1)), Some(Ok(2))));
    cluster.heartbeats(1, 1);
    for number in 1..=3 {
        assert_eq!(cluster.node(number).commands(), ["a", "b"], "node {number}");
    }
}

/// Commands that arrive together become one block (a batch of consecutive log entries), in arrival order.
#[test]
fn commands_that_arrive_together_form_one_block() {
    let mut cluster = Network::single_node(Settings::default());
    let blocks_before = cluster.node(1).log.with_durable(|log| log.blocks().count());
    let tickets: Vec<_> = (0..100).map(|n| cluster.node(1).proposes(&n.to_string())).collect();
    cluster.deliver();
    let node = cluster.node(1);
    assert_eq!(node.log.with_durable(|log| log.blocks().count()), blocks_before + 1);
    let replies: Vec<_> = tickets.iter().map(|&ticket| node.outcome(ticket).unwrap().unwrap()).collect();
    assert_eq!(replies, (1..=100).collect::<Vec<_>>());
}

#[test]
fn an_oversized_command_is_refused_without_failing_its_batch() {
    let small = Options { max_entry_bytes: 10, ..options() };
    let mut cluster = Network::single_node(Settings { options: small, ..Settings::default() });
    let tickets = [10, 11, 3].map(|length| cluster.node(1).proposes(&"x".repeat(length)));
    cluster.deliver();
    let outcomes = tickets.map(|ticket| cluster.node(1).outcome(ticket));
    let too_large = ProposeError::TooLarge { found: 11, limit: 10 };
    assert_eq!(outcomes, [Some(Ok(1)), Some(Err(too_large)), Some(Ok(2))]);
}

/// The driver starts a new block when a block reaches the maximum size of a message.
#[test]
fn a_batch_is_cut_at_the_size_of_a_message() {
    let small = Options { max_message_bytes: 100, ..options() };
    let mut cluster = Network::single_node(Settings { options: small, ..Settings::default() });
    let tickets: Vec<_> = (0..10).map(|_| cluster.node(1).proposes(&"x".repeat(40))).collect();
    cluster.deliver();
    assert!(tickets.iter().all(|&ticket| matches!(cluster.node(1).outcome(ticket), Some(Ok(_)))));
    let counts =
        cluster.node(1).log.with_durable(|log| log.blocks().map(Block::entry_count).collect::<Vec<_>>());
    assert_eq!(counts[2..], [2, 2, 2, 2, 2], "each block holds two commands");
}

/// A follower refuses proposals, and names the leader if it knows one.
#[test]
fn a_proposal_that_reaches_a_follower_names_the_leader() {
    let mut cluster = Network::with_driver_nodes(3);
    let early = cluster.node(2).proposes("early");
    cluster.deliver();
    assert_eq!(cluster.node(2).outcome(early), Some(Err(ProposeError::NotLeader { leader: None })));
    cluster.elect(1);
    let [late, also_late] = ["late", "too"].map(|command| cluster.node(2).proposes(command));
    cluster.deliver();
    for ticket in [late, also_late] {
        let refused = Some(Err(ProposeError::NotLeader { leader: Some(id(1)) }));
        assert_eq!(cluster.node(2).outcome(ticket), refused, "each proposal of the batch is refused");
    }
}

/// When too many bytes wait to be committed, the leader refuses all new proposals at once. The leader accepts
/// proposals again after the commit.
#[test]
fn proposals_beyond_the_limit_are_refused_as_busy() {
    let limited = Options { max_uncommitted_bytes: 1_000, ..options() };
    let mut cluster = Network::with_settings(3, Settings { options: limited, ..Settings::default() });
    cluster.elect(1);
    let admitted = cluster.node(1).proposes(&"x".repeat(900));
    cluster.node(1).settles();
    let refused = [0, 1].map(|_| cluster.node(1).proposes(&"y".repeat(100)));
    cluster.node(1).settles();
    for ticket in refused {
        let outcome = cluster.node(1).outcome(ticket);
        assert_matches!(outcome, Some(Err(ProposeError::Busy { limit: 1_000, .. })));
    }
    cluster.deliver();
    assert_eq!(cluster.node(1).outcome(admitted), Some(Ok(1)));
    let again = cluster.node(1).proposes(&"y".repeat(100));
    cluster.deliver();
    assert_eq!(cluster.node(1).outcome(again), Some(Ok(2)));
}

/// If a new leader overwrites the entry of a proposal, the caller learns that its command was not applied and
/// never will be.
#[test]
fn an_overwritten_proposal_ends_as_not_applied() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.isolate(1);
    let lost: Vec<_> = ["lost", "lost too"].map(|command| cluster.node(1).proposes(command)).to_vec();
    cluster.deliver();
    cluster.elect(2);
    let kept = cluster.node(2).proposes("kept");
    cluster.deliver();
    assert_eq!(cluster.node(2).outcome(kept), Some(Ok(1)));
    assert_eq!(cluster.node(1).outcome(lost[0]), None, "the old leader does not know yet");
    cluster.heal();
    cluster.heartbeats(2, 2);
    for (ticket, index) in lost.into_iter().zip(3..) {
        let id = entry(2, index);
        assert_eq!(cluster.node(1).outcome(ticket), Some(Err(ProposeError::NotApplied { id })));
    }
    assert_eq!(cluster.node(1).commands(), ["kept"]);
}

/// A proposal fails as "not applied" once an entry of a later term is committed at an index before the
/// proposal's. Terms never decrease within a log, so the proposal can never follow that entry.
#[test]
fn an_overwritten_proposal_fails_even_if_the_new_log_is_shorter() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.isolate(1);
    let lost: Vec<_> = (0..9).map(|_| cluster.node(1).proposes("lost")).collect();
    cluster.deliver();
    cluster.elect(2);
    cluster.heal();
    cluster.heartbeats(2, 2);
    assert_eq!(cluster.node(1).driver.raft().last_entry(), entry(3, 3));
    for ticket in lost {
        assert_matches!(cluster.node(1).outcome(ticket), Some(Err(ProposeError::NotApplied { .. })));
    }
}

/// The next leader may commit a proposal of the old leader. The caller that submitted the proposal still gets
/// its reply.
#[test]
fn a_proposal_that_the_next_leader_commits_gets_its_reply() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    let ticket = cluster.node(1).proposes("kept");
    cluster.node(1).settles();
    let sent = cluster.node(1).sent();
    let to_2 = sent.into_iter().find_map(|(to, message)| (to == 2).then_some(message)).unwrap();
    cluster.isolate(1);
    cluster.node(2).handles(Event::Transport(TransportEvent::Message { from: id(1), message: to_2 }));
    cluster.deliver();
    cluster.elect(2);
    assert_eq!(cluster.node(1).outcome(ticket), None);
    cluster.heal();
    cluster.heartbeats(2, 2);
    assert_eq!(cluster.node(1).outcome(ticket), Some(Ok(1)));
    assert_eq!(cluster.node(3).commands(), ["kept"]);
}

/// Regression test for openraft#1761: if the old leader installs a snapshot that covers the index of a
/// proposal, it cannot tell whether the command was applied. The caller gets an unknown outcome.
#[test]
fn a_proposal_that_a_snapshot_covers_has_an_unknown_outcome() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.isolate(1);
    let ticket = cluster.node(1).proposes("lost");
    let later: Vec<_> = (0..8).map(|_| cluster.node(1).proposes("later")).collect();
    cluster.deliver();
    cluster.elect(2);
    for command in ["a", "b", "c"] {
        cluster.node(2).proposes(command);
        cluster.deliver();
    }
    cluster.node(2).driver.trigger_snapshot();
    cluster.deliver();
    assert_eq!(cluster.node(2).driver.raft().status().base, entry(3, 6));
    cluster.heal();
    cluster.heartbeats(2, 3);
    assert_eq!(cluster.node(1).outcome(ticket), Some(Err(ProposeError::Unknown)));
    assert_eq!(cluster.node(1).commands(), ["a", "b", "c"]);
    let last = cluster.node(1).outcome(later[7]);
    assert_matches!(
        last,
        Some(Err(ProposeError::NotApplied { .. })),
        "the proposal ends before later entries arrive: {last:?}"
    );
    let next = cluster.node(2).proposes("d");
    cluster.deliver();
    cluster.heartbeats(2, 1);
    assert_eq!((cluster.node(2).outcome(next), cluster.node(1).commands().len()), (Some(Ok(4)), 4));
}

/// Every proposal has exactly one outcome, even if leaders change often and are partitioned. The outcome is a
/// reply if and only if the state machine has applied the command.
#[test]
fn every_proposal_ends_exactly_once_with_its_true_outcome() {
    let mut cluster = Network::with_driver_nodes(3);
    let mut proposals = Vec::new();
    cluster.elect(1);
    for round in 0..12_u64 {
        let leader = round % 3 + 1;
        for step in 0..4 {
            if step == 2 {
                cluster.isolate(leader);
            }
            for _ in 0..3 {
                let command = format!("{}", proposals.len());
                let ticket = cluster.node(leader).proposes(&command);
                proposals.push((leader, ticket, command));
            }
            cluster.deliver();
        }
        let successor = leader % 3 + 1;
        cluster.elect(successor);
        cluster.heal();
        cluster.heartbeats(successor, 2);
    }
    let applied = cluster.node(1).commands();
    let (mut committed, mut overwritten) = (0, 0);
    for (node, ticket, command) in proposals {
        let position = applied.iter().position(|other| *other == command).map(|at| at + 1);
        match cluster.node(node).outcome(ticket) {
            Some(Ok(reply)) => {
                assert_eq!(position, Some(reply), "{command}");
                committed += 1;
            }
            Some(Err(ProposeError::NotApplied { .. })) => {
                assert_eq!(position, None, "{command}");
                overwritten += 1;
            }
            other => panic!("{command} ended with {other:?}"),
        }
    }
    assert_eq!((committed, overwritten), (72, 72));
}

/// The caller that creates a cluster gets a response once the first configuration is committed and applied.
#[test]
fn creating_a_cluster_ends_when_the_configuration_is_applied() {
    let blank = Disk::blank();
    let mut node = DriverNode::start(1, &Settings::default(), blank.log, SnapshotImage::default());
    node.settles();
    assert_eq!(node.transport_settings(), (None, None));
    let initial = voters([1]);
    let ticket = node.bootstraps(initial.clone());
    node.settles();
    assert_eq!(node.outcome(ticket), None, "there is no leader yet");
    node.timer_fires();
    assert_eq!((node.outcome(ticket), node.role()), (Some(Ok(0)), RoleName::Leader));
    let (cluster, configuration) = node.transport_settings();
    assert_eq!(cluster, Some(initial.cluster_id()), "the transport needs the cluster id for its handshake");
    assert_eq!(configuration.as_deref(), Some(&initial), "the transport needs the addresses of the members");
    let again = node.bootstraps(initial);
    node.settles();
    assert_matches!(node.outcome(again), Some(Err(ProposeError::AlreadyInitialized { .. })));
}

/// If a proposal and the creation of a cluster arrive in one batch, each caller gets its own outcome.
#[test]
fn a_proposal_and_the_creation_of_a_cluster_in_one_batch_have_separate_outcomes() {
    let mut node = DriverNode::start(1, &Settings::default(), Disk::blank().log, SnapshotImage::default());
    let early = node.proposes("early");
    let bootstrap = node.bootstraps(voters([1]));
    node.settles();
    node.timer_fires();
    assert_eq!(node.outcome(early), Some(Err(ProposeError::NotLeader { leader: None })));
    assert_eq!(node.outcome(bootstrap), Some(Ok(0)));
}

// The following tests check reads.

/// A leader serves a read only when two conditions hold. A quorum has confirmed the leadership, and the
/// leader has applied all entries through the read index.
#[test]
fn a_read_is_served_only_after_its_index_is_applied() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.node(1).log_stalls = true;
    let write = cluster.node(1).proposes("x");
    cluster.deliver();
    assert_eq!(
        cluster.node(1).driver.raft().commit_index(),
        LogIndex(3),
        "the two followers have stored the entry"
    );
    let read = cluster.node(1).is_asked_to_read();
    cluster.deliver();
    assert_eq!((cluster.node(1).applied(), cluster.node(1).read_outcome(read)), (2, None));
    cluster.node(1).log_stalls = false;
    cluster.deliver();
    assert_eq!(cluster.node(1).read_outcome(read), Some(Ok(LogIndex(3))));
    assert_eq!(
        (cluster.node(1).outcome(write), cluster.node(1).commands()),
        (Some(Ok(1)), vec!["x".to_owned()])
    );
}

/// When all entries are applied, a read needs only one round trip to a quorum.
#[test]
fn a_read_on_an_idle_cluster_costs_one_round() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    let read = cluster.node(1).is_asked_to_read();
    cluster.node(1).settles();
    assert_eq!(cluster.node(1).read_outcome(read), None);
    cluster.deliver();
    assert_eq!(cluster.node(1).read_outcome(read), Some(Ok(LogIndex(2))));
}

/// A node without a leader refuses reads. A deposed leader fails its pending reads.
#[test]
fn reads_are_refused_without_a_leader_and_after_the_leader_is_replaced() {
    let mut cluster = Network::with_driver_nodes(3);
    let without_leader = cluster.node(2).is_asked_to_read();
    cluster.elect(1);
    cluster.isolate(1);
    let deposed = cluster.node(1).is_asked_to_read();
    cluster.deliver();
    cluster.elect(2);
    cluster.heal();
    cluster.heartbeats(2, 1);
    let not_leader = |leader| Some(Err(ReadError::NotLeader { leader }));
    assert_eq!(cluster.node(2).read_outcome(without_leader), not_leader(None));
    assert_eq!(cluster.node(1).read_outcome(deposed), not_leader(None));
}

/// A follower asks its leader for a read index. The follower serves the read once it has applied the entries
/// through that index.
#[test]
fn a_follower_serves_a_read_after_it_has_applied_the_read_index() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.heartbeats(1, 1);
    cluster.isolate(2);
    cluster.node(1).proposes("x");
    cluster.deliver();
    assert_eq!(cluster.node(2).applied(), 2, "node 2 lacks the command");
    cluster.heal();
    let read = cluster.node(2).is_asked_to_read();
    cluster.deliver();
    assert_eq!(cluster.node(2).read_outcome(read), None, "the read waits for the command");
    cluster.heartbeats(1, 1);
    assert_eq!((cluster.node(2).read_outcome(read), cluster.node(2).applied()), (Some(Ok(LogIndex(3))), 3));
}

#[test]
fn invalid_options_are_refused() {
    let zero_message_size = Options { max_message_bytes: 0, ..options() };
    let slow_heartbeat = Options { heartbeat_interval: options().election_timeout, ..options() };
    let refused = [zero_message_size, slow_heartbeat].map(|options| {
        let settings = Settings { options, ..Settings::default() };
        let log = Disk::with_log(&voters([1]), &[1]).log;
        DriverNode::try_start(1, &settings, log, SnapshotImage::default()).err()
    });
    assert_matches!(
        refused[0],
        Some(StartError::Options(OptionsError::Zero { option: "max_message_bytes" }))
    );
    assert_matches!(refused[1], Some(StartError::Options(OptionsError::Heartbeat { .. })));
}

// The following tests check messages that the transport cannot deliver.

/// If the transport rejects entries because its queues are full, the leader resends these entries after the
/// next heartbeats.
#[test]
fn entries_that_could_not_be_queued_are_sent_again() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.node(1).set_full_queues([2, 3]);
    let ticket = cluster.node(1).proposes("x");
    cluster.deliver();
    assert_eq!(cluster.node(1).outcome(ticket), None);
    cluster.node(1).set_full_queues([]);
    cluster.heartbeats(1, 2);
    assert_eq!(cluster.node(1).outcome(ticket), Some(Ok(1)));
}

#[test]
fn messages_lost_with_a_connection_are_sent_again() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    let ticket = cluster.node(1).proposes("x");
    cluster.node(1).settles();
    drop(cluster.node(1).sent());
    for peer in [2, 3] {
        cluster.node(1).handles(Event::Transport(TransportEvent::Unreachable { peer: id(peer) }));
    }
    cluster.heartbeats(1, 2);
    assert_eq!(cluster.node(1).outcome(ticket), Some(Ok(1)));
}

// The following tests check nodes that apply a long log after a restart, and leaders that cannot continue.

/// After a restart the driver applies old entries in steps of a few MiB, so that heartbeats are not delayed.
/// The driver continues with the next step without waiting for an event.
#[test]
fn a_long_replay_is_split_into_steps() {
    let mut cluster = Network::single_node(Settings::default());
    for _ in 0..12 {
        cluster.node(1).proposes(&"x".repeat(1 << 20));
        cluster.deliver();
    }
    cluster.restart(1);
    let node = cluster.node(1);
    node.handles(Event::Tick);
    let (mut turns, mut before) = (0, node.applied());
    while node.applied() < 15 {
        node.runs_once();
        node.log.run();
        let step = node.applied() - before;
        assert!(step <= 6, "{step} MiB in one turn");
        turns += u64::from(step > 0);
        before = node.applied();
        assert!(turns < 100);
    }
    assert!(turns >= 3, "{turns} turns");
}

/// One step of the driver applies at most 1024 entries, because even small entries take time to apply.
#[test]
fn a_long_replay_of_small_entries_is_split_into_steps() {
    let mut cluster = Network::single_node(Settings::default());
    for _ in 0..5_000 {
        cluster.node(1).proposes("x");
    }
    cluster.deliver();
    cluster.restart(1);
    let node = cluster.node(1);
    node.handles(Event::Tick);
    let mut steps = Vec::new();
    for _ in 0..100 {
        let before = node.applied();
        node.runs_once();
        node.log.run();
        steps.push(node.applied() - before);
    }
    assert_eq!((node.applied(), steps.iter().max()), (5_003, Some(&1024)), "{steps:?}");
}

#[test]
fn one_step_applies_fewer_entries_if_they_cost_more() {
    let mut cluster = Network::single_node(Settings::default());
    let node = cluster.node(1);
    let tickets = [COSTLY; 10].map(|command| node.proposes(command));
    node.runs_once();
    node.log.run();
    for done in [4, 8, 10] {
        node.runs_once();
        assert_eq!(tickets.iter().filter_map(|ticket| node.outcome(*ticket)).count(), done);
    }
}

/// A leader without a quorum may be partitioned for hours. The leader therefore steps down and reports an
/// unknown outcome for its pending proposals, so that the callers can ask another node.
#[test]
fn proposals_of_a_leader_without_quorum_end_with_an_unknown_outcome() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.heartbeats(1, 1);
    cluster.isolate(1);
    let proposal = cluster.node(1).proposes("x");
    cluster.deliver();
    assert_eq!(cluster.node(1).outcome(proposal), None);
    cluster.heartbeats(1, 6);
    assert_ne!(cluster.node(1).role(), RoleName::Leader);
    assert_eq!(cluster.node(1).outcome(proposal), Some(Err(ProposeError::Unknown)));
}

/// If the leader's disk hangs, the next leader may commit the waiting proposals. The old leader cannot apply
/// these proposals, so their callers get an unknown outcome after an election timeout.
#[test]
fn proposals_of_a_deposed_leader_whose_disk_hangs_end_with_an_unknown_outcome() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.heartbeats(1, 2);
    cluster.node(1).log_stalls = true;
    let proposal = cluster.node(1).proposes("x");
    cluster.deliver();
    while cluster.node(1).role() == RoleName::Leader {
        cluster.heartbeats(1, 1);
    }
    assert_eq!(cluster.node(1).outcome(proposal), None, "the node may still learn the outcome");
    cluster.time_passes(ELECTION_TIMEOUT);
    cluster.node(1).settles();
    assert_eq!(cluster.node(1).outcome(proposal), Some(Err(ProposeError::Unknown)));
}

/// If a leader finds damage in an entry that it has already applied, it takes a snapshot and removes the
/// entry from its log. A follower that lacks the entry gets the snapshot instead.
#[test]
fn a_leader_takes_a_snapshot_to_repair_a_damaged_entry_that_it_has_applied() {
    let options = Options { cache_bytes: 0, ..options() };
    let mut cluster = Network::with_settings(3, Settings { options, ..Settings::default() });
    cluster.elect(1);
    cluster.isolate(3);
    for command in ["a", "b", "c"] {
        cluster.node(1).proposes(command);
        cluster.deliver();
    }
    let hole = LogIndex(3);
    assert!(cluster.node(1).log.damage(hole));
    cluster.heal();
    cluster.isolate(2);
    cluster.heartbeats(1, 6);
    let status = cluster.node(1).driver.raft().status();
    assert_eq!((status.role, status.first_hole), (RoleName::Leader, None));
    assert!(status.base.index >= hole, "the log begins at {}", status.base);
    assert_eq!(cluster.node(3).commands(), ["a", "b", "c"]);
}

/// Node 3 needs a snapshot twice, because the leader finds a second damaged entry soon after the first one.
#[test]
fn a_second_damaged_entry_is_repaired_within_a_few_election_timeouts() {
    let options = Options { cache_bytes: 0, ..options() };
    let mut cluster = Network::with_settings(3, Settings { options, ..Settings::default() });
    cluster.elect(1);
    for (hole, heartbeats) in [(3, 6), (5, 40)] {
        cluster.isolate(3);
        for command in ["a", "b"] {
            cluster.node(1).proposes(command);
            cluster.deliver();
        }
        assert_eq!(cluster.node(1).applied(), hole + 1, "a snapshot repairs only applied entries");
        assert!(cluster.node(1).log.damage(LogIndex(hole)));
        cluster.heal();
        cluster.isolate(2);
        cluster.heartbeats(1, heartbeats);
        assert_eq!(cluster.node(3).applied(), hole + 1);
        cluster.heal();
        cluster.heartbeats(1, 2);
    }
}
