use super::*;
use crate::judge::GrpcCounts;
use crate::record::{Lease, LockHold};

const KEY: &[u8] = b"lock/1";

/// Returns a correct run. A gRPC client creates its key at revision 3, and wins with a repeated call at
/// revision 4. Another client queues at revision 5. `Unlock` deletes the key at revision 7.
fn correct() -> Run {
    let mut run = Run::new();
    for lease in [1, 2] {
        run.execute(&Command::GrantLease { lease, ttl_ms: 60_000 });
    }
    run.call(&leased_put(b"o/1/0", b"1", 1));
    for (key, lease) in [(KEY, 1), (KEY, 1), (b"lock/2", 2)] {
        run.execute(&Command::Transaction(leased_put(key, b"", lease)));
    }
    run.put("r", "2");
    run.execute(&Command::Transaction(Transaction::of(Operation::delete(KEY))));
    run.put("r", "3");
    let second = Duration::from_secs(1);
    run.record.leases.push(Lease {
        owner: 1,
        protocol: Protocol::Grpc,
        id: 1,
        ttl: 60 * second,
        renewed_at: Duration::ZERO,
        renewals: 0,
        revoked_at: None,
        not_found_at: None,
        abandoned_at: 6 * second,
    });
    run.record.holds.push(LockHold {
        holder: 1,
        is_campaign: false,
        key: KEY.into(),
        began: 2 * second,
        acquired_revision: 4,
        unlock_began: Some(4 * second),
        unlock_revision: Some(7),
    });
    run
}

fn hold(run: &mut Run) -> &mut LockHold {
    &mut run.record.holds[0]
}

#[test]
fn detects_each_grpc_lock_violation() {
    const DELETED: &str = "revision 7 deletes the key of a holder";
    let cases: [Case; 6] = [
        ("a waiter wins", |run| hold(run).key = "lock/2".into(), "but the holder was lock/1"),
        ("a stale answer", |run| hold(run).began = Duration::from_secs(4), "was old when its call began"),
        ("a deletion without Unlock", |run| hold(run).unlock_began = None, DELETED),
        ("a deletion before Unlock", |run| hold(run).unlock_began = Some(Duration::from_secs(6)), DELETED),
        (
            "an Unlock without effect",
            |run| hold(run).unlock_revision = Some(6),
            "still existed after its Unlock",
        ),
        (
            "a second write of the key of a native client",
            |run| run.record.leases[0].protocol = Protocol::Native,
            "revision 4 has a change that must not exist",
        ),
    ];
    check(correct, &cases);
}

#[test]
fn a_holder_can_lose_the_lock_with_its_lease() {
    let mut run = Run::new();
    run.execute(&Command::GrantLease { lease: 1, ttl_ms: 1000 });
    run.call(&leased_put(b"o/1/0", b"1", 1));
    run.execute(&Command::Transaction(leased_put(KEY, b"", 1)));
    run.execute(&Command::RevokeLease { lease: 1 });
    run.record.holds.push(LockHold {
        acquired_revision: 3,
        unlock_began: None,
        unlock_revision: None,
        ..hold(&mut correct()).clone()
    });
    assert_eq!(judge(&run.record), [""; 0]);
}

#[test]
fn the_successes_of_native_clients_do_not_count_for_grpc() {
    let mut run = correct();
    run.record.holds.clear();
    assert_eq!(GrpcCounts::from_record(&run.record).violations().len(), 6);
    run.record.calls[0].protocol = Protocol::Grpc;
    let violations = GrpcCounts::from_record(&run.record).violations();
    assert!(violations.len() == 5 && !violations.concat().contains("changed a key"), "{violations:?}");
}
