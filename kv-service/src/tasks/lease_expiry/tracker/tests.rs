use super::*;
use crate::store::testing::apply_at;

const TERM: Term = Term(1);
const SECOND: u64 = 1_000_000;
/// The cluster time at which the node becomes the leader.
const START: u64 = 60 * SECOND;

/// A store and its leader's tracker, with lease 1 (TTL 1 s) and lease 2 (TTL 5 s). Each id is also the index of the
/// entry that granted the lease.
fn leader() -> (Store, ExpiryTracker) {
    let (mut store, mut tracker) = (Store::new(), ExpiryTracker::default());
    assert_eq!(tracker.next_command(TERM, 1, &store), None);
    for (lease, ttl_ms) in [(1, 1000), (2, 5000)] {
        apply_at(&mut store, START, &Command::GrantLease { lease, ttl_ms });
    }
    (store, tracker)
}

/// Applies all commands that the leader must propose at the cluster time `now`. Returns the number
/// of these commands.
fn apply_due_commands(tracker: &mut ExpiryTracker, now: u64, store: &mut Store) -> usize {
    let commands = std::iter::from_fn(|| {
        let command = tracker.next_command(TERM, now, store)?;
        apply_at(store, now, &command);
        Some(())
    });
    commands.count()
}

fn leases(store: &Store) -> Vec<u64> {
    store.leases().map(|lease| lease.id).collect()
}

#[test]
fn the_leader_records_a_deadline_and_then_expires_the_lease() {
    let (mut store, mut tracker) = leader();
    assert_eq!(tracker.next_command(TERM, START, &store), None);
    assert_eq!(tracker.renew(TERM, START + SECOND / 4, 1, &store), Renewal::Done { ttl_ms: 1000 });
    let end = START + SECOND * 5 / 4;
    assert_eq!(tracker.next_command(TERM, end - SECOND / 2 - 1, &store), None);

    let recorded = tracker.next_command(TERM, end - SECOND / 2, &store).unwrap();
    let deadlines = vec![Deadline { lease: 1, granted: 1, at: end }];
    assert_eq!(recorded, Command::SetDeadlines { term: 1, deadlines });
    apply_at(&mut store, end - SECOND / 2, &recorded);
    assert_eq!(tracker.next_command(TERM, end - 1, &store), None);

    let ended = tracker.next_command(TERM, end, &store).unwrap();
    assert_eq!(ended, Command::ExpireLeases { term: 1, leases: vec![(1, 1)] });
    assert_eq!(tracker.renew(TERM, end, 1, &store), Renewal::RetryLater);
    apply_at(&mut store, end, &ended);
    assert_eq!(tracker.renew(TERM, end, 1, &store), Renewal::Unknown);
    assert_eq!(leases(&store), [2]);
}

#[test]
fn a_renewal_first_removes_the_recorded_deadline() {
    let (mut store, mut tracker) = leader();
    apply_due_commands(&mut tracker, START, &mut store);
    assert_eq!(apply_due_commands(&mut tracker, START + SECOND / 2, &mut store), 1);
    let Renewal::HasDeadline(removal) = tracker.renew(TERM, START + SECOND * 3 / 4, 1, &store) else {
        panic!("the deadline is recorded")
    };
    apply_at(
        &mut store,
        START + SECOND * 3 / 4,
        &Command::SetDeadlines { term: 1, deadlines: vec![removal] },
    );
    assert_eq!(tracker.renew(TERM, START + SECOND * 3 / 4, 1, &store), Renewal::Done { ttl_ms: 1000 });
    assert_eq!(apply_due_commands(&mut tracker, START + SECOND, &mut store), 0);
    assert_eq!(tracker.expiry(1), Some(START + SECOND * 7 / 4));
}

#[test]
fn a_new_leader_uses_recorded_deadlines_and_gives_other_leases_their_full_ttl() {
    let (mut store, mut tracker) = leader();
    apply_due_commands(&mut tracker, START, &mut store);
    apply_due_commands(&mut tracker, START + SECOND / 2, &mut store);
    let mut next = ExpiryTracker::default();
    let deadlines = vec![Deadline { lease: 2, granted: 2, at: START + SECOND * 23 / 4 }];
    let recorded = next.next_command(Term(2), START + SECOND * 3 / 4, &store);
    assert_eq!(recorded, Some(Command::SetDeadlines { term: 2, deadlines }));
    assert_eq!((next.expiry(1), next.expiry(2)), (Some(START + SECOND), Some(START + SECOND * 23 / 4)));
    let ended = next.next_command(Term(2), START + SECOND, &store);
    assert_eq!(ended, Some(Command::ExpireLeases { term: 2, leases: vec![(1, 1)] }));
}

#[test]
fn revoked_leases_are_forgotten_and_reused_ids_get_their_full_ttl() {
    let (mut store, mut tracker) = leader();
    apply_due_commands(&mut tracker, START, &mut store);
    for lease in [1, 2] {
        apply_at(&mut store, START, &Command::RevokeLease { lease });
    }
    apply_at(&mut store, START, &Command::GrantLease { lease: 2, ttl_ms: 5000 });
    assert_eq!(apply_due_commands(&mut tracker, START + SECOND * 2, &mut store), 0);
    assert_eq!((tracker.expiry(1), tracker.expiry(2)), (None, Some(START + SECOND * 7)));
}

/// The leader must write the cluster time into the log, because a new leader continues from the
/// last written time.
#[test]
fn the_leader_writes_the_time_while_a_deadline_is_recorded() {
    let (mut store, mut tracker) = (Store::new(), ExpiryTracker::default());
    assert_eq!(tracker.next_command(TERM, START, &store), None);
    apply_at(&mut store, START, &Command::GrantLease { lease: 1, ttl_ms: 60_000 });
    assert_eq!(tracker.next_command(TERM, START, &store), None);
    assert_eq!(tracker.next_command(TERM, START + 20 * SECOND, &store), None, "no deadline is recorded");
    assert_eq!(apply_due_commands(&mut tracker, START + 30 * SECOND, &mut store), 1);
    let written = Command::SetDeadlines { term: 1, deadlines: Vec::new() };
    assert_eq!(tracker.next_command(TERM, START + 40 * SECOND, &store), Some(written));
}

#[test]
fn a_lease_ends_within_its_bound_however_long_the_terms_are() {
    const TICK: u64 = SECOND / 10;
    for (ttl, ticks_per_term) in
        [2, 10, 60, 600].into_iter().flat_map(|ttl| [4, 9, 40, 290, 2900].map(|ticks| (ttl, ticks)))
    {
        let (mut store, mut tracker) = (Store::new(), ExpiryTracker::default());
        let (mut term, mut now, mut ticks) = (TERM, START, 0);
        tracker.next_command(term, now, &store);
        apply_at(&mut store, now, &Command::GrantLease { lease: 1, ttl_ms: ttl * 1000 });
        while store.lease(1).is_some() {
            while let Some(command) = tracker.next_command(term, now, &store) {
                // `apply_at` appends in term 1, and the store ignores commands that name another term.
                let command = match command {
                    Command::SetDeadlines { deadlines, .. } => Command::SetDeadlines { term: 1, deadlines },
                    Command::ExpireLeases { leases, .. } => Command::ExpireLeases { term: 1, leases },
                    other => other,
                };
                apply_at(&mut store, now, &command);
            }
            (now, ticks) = (now + TICK, ticks + 1);
            if ticks % ticks_per_term == 0 {
                (term, now) = (term.next(), store.stats().cluster_time_micros);
            }
            let bound = (2 * ttl + 1) * SECOND + (term.0 - 1) * SECOND / 4;
            assert!(ticks * TICK <= bound, "{ttl} s, terms of {ticks_per_term} ticks");
        }
        assert!(ticks * TICK >= ttl * SECOND);
    }
}

#[test]
fn a_new_leader_scans_in_batches_and_handles_short_leases_first() {
    let (mut store, mut tracker, short) = (Store::new(), ExpiryTracker::default(), 5 * BATCH_SIZE as u64);
    for lease in 1..=short {
        apply_at(
            &mut store,
            START,
            &Command::GrantLease { lease, ttl_ms: if lease == short { 2000 } else { 60_000 } },
        );
    }
    for step in 1..5 {
        assert_eq!(tracker.next_command(TERM, START, &store), None);
        assert_eq!((tracker.leases.len(), tracker.has_more_work()), (step * BATCH_SIZE, true));
    }
    assert_eq!(tracker.renew(TERM, START + SECOND, short - 1, &store), Renewal::Done { ttl_ms: 60_000 });
    for _ in 0..2 {
        let command = tracker.next_command(TERM, START + 2 * SECOND, &store).unwrap();
        apply_at(&mut store, START + 2 * SECOND, &command);
    }
    assert_eq!(store.lease(short), None);
    apply_due_commands(&mut tracker, START + 2 * SECOND, &mut store);
    assert_eq!(store.leases().filter(|lease| lease.deadline == 0).count(), 1);
    assert_eq!(tracker.expiry(short - 1), Some(START + 61 * SECOND), "the scan keeps an earlier renewal");
}

#[test]
fn a_leader_rescans_after_the_journal_overflows() {
    let (mut store, mut tracker) = leader();
    apply_due_commands(&mut tracker, START, &mut store);
    apply_at(&mut store, START, &Command::RevokeLease { lease: 1 });
    apply_at(&mut store, START, &Command::GrantLease { lease: 3, ttl_ms: 1000 });
    let deadlines = vec![Deadline { lease: 2, granted: 2, at: 0 }; 10_000];
    while store.changed_lease(tracker.next_change).is_some() {
        apply_at(&mut store, START, &Command::SetDeadlines { term: 1, deadlines: deadlines.clone() });
    }
    apply_due_commands(&mut tracker, START + 1, &mut store);
    assert_eq!(
        [1, 2, 3].map(|lease| tracker.expiry(lease)),
        [None, Some(START + 5 * SECOND), Some(START + SECOND + 1)]
    );
}

#[test]
fn a_lease_does_not_end_while_its_renewal_waits_for_the_log() {
    let (mut store, mut tracker) = leader();
    apply_due_commands(&mut tracker, START, &mut store);
    let recorded = tracker.next_command(TERM, START + SECOND / 2, &store).unwrap();
    assert_eq!(tracker.renew(TERM, START + SECOND * 3 / 4, 1, &store), Renewal::RetryLater);
    apply_at(&mut store, START + SECOND / 2, &recorded);
    apply_due_commands(&mut tracker, START + SECOND * 3 / 2, &mut store);
    assert_eq!(leases(&store), [1, 2]);
    apply_due_commands(&mut tracker, START + SECOND * 7 / 4, &mut store);
    assert_eq!(leases(&store), [2]);
}
