use kv_client::command::{AccessChange, Deadline, Operation, Transaction};
use raft_core::state_machine::StateMachine;

use super::Renewal::{RetryLater, Unknown};
use super::*;
use crate::store::testing::{apply_at, next_block};

const DONE: Renewal = Renewal::Done { ttl_ms: 1000 };

fn store_with_two_leases() -> Store {
    let mut store = Store::new();
    for lease in [1, 2] {
        apply_at(&mut store, 0, &Command::GrantLease { lease, ttl_ms: 1000 });
    }
    store
}

#[test]
fn a_renewal_waits_only_for_the_committed_entries_that_concern_its_lease() {
    let delete = Command::Transaction(Transaction::of(Operation::delete(b"k")));
    let deadlines = vec![Deadline { lease: 2, granted: 2, at: 9 }];
    let access = Command::ChangeAccess { secret: Box::new([0; 32]), change: Box::new(AccessChange::Disable) };
    for (command, expected) in [
        (delete.clone(), [DONE, DONE, Unknown]),
        (Command::RevokeLease { lease: 1 }, [RetryLater, DONE, Unknown]),
        (Command::ExpireLeases { term: 1, leases: vec![(2, 2)] }, [DONE, RetryLater, Unknown]),
        (Command::SetDeadlines { term: 1, deadlines }, [DONE, RetryLater, Unknown]),
        (Command::GrantLease { lease: 3, ttl_ms: 1000 }, [DONE, DONE, RetryLater]),
        (
            Command::ExpireLeases { term: 1, leases: (9..9000).map(|id| (id, id)).collect() },
            [RetryLater, RetryLater, RetryLater],
        ),
        (access, [RetryLater, RetryLater, RetryLater]),
    ] {
        let (mut store, times) = (store_with_two_leases(), LeaseTimes::default());
        let renew =
            |store: &Store, blocks: &[Block]| times.renew((Term(1), 1), UserId::NONE, 1..=3, store, blocks);
        let unapplied = [next_block(&store, &[delete.clone(), command, delete.clone()])];
        for _ in 0..2 {
            assert_eq!(renew(&store, &unapplied), expected.clone().map(Ok));
        }
        store.apply(&unapplied, &mut Vec::new()).unwrap();
        assert!(!renew(&store, &[next_block(&store, &[Command::OpenSession])]).contains(&Ok(RetryLater)));
    }
}

#[test]
fn one_call_renews_leases_only_up_to_a_fixed_cost() {
    let renewed =
        LeaseTimes::default().renew((Term(1), 1), UserId::NONE, [1; 5000], &store_with_two_leases(), &[]);
    assert_eq!(renewed.len() as u64, RENEWAL_BUDGET);
}
