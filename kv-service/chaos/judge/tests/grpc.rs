use super::*;
use crate::judge::GrpcCounts;
use crate::record::{Hold, Lease};

const KEY: &[u8] = b"lock/1";

/// Returns a correct run. A gRPC client creates its key at revision 3, and wins with a repeated call at
/// revision 4. Another client queues at revision 5. `Unlock` deletes the key at revision 7.
fn correct() -> Run {
    let mut run = Run::new();
    for lease in [1, 2] {
        run.execute(&Command::GrantLease { lease, ttl_ms: 60_000 });
    }
    run.call(&leased(b"o/1/0", b"1", 1));
    for (key, lease) in [(KEY, 1), (KEY, 1), (b"lock/2", 2)] {
        run.execute(&Command::Transaction(leased(key, b"", lease)));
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
        renewed: Duration::ZERO,
        renewals: 0,
        revoked: None,
        missing: None,
        left: 6 * second,
    });
    run.record.holds.push(Hold {
        holder: 1,
        is_campaign: false,
        key: KEY.into(),
        began: 2 * second,
        won: 4,
        unlocking: Some(4 * second),
        unlocked: Some(7),
    });
    run
}

fn hold(run: &mut Run) -> &mut Hold {
    &mut run.record.holds[0]
}

#[test]
fn each_damage_of_a_grpc_lock_is_found() {
    const DELETED: &str = "revision 7 deletes the key of a holder";
    let cases: [Case; 6] = [
        ("a waiter wins", |run| hold(run).key = "lock/2".into(), "but the holder was lock/1"),
        ("a stale answer", |run| hold(run).began = Duration::from_secs(4), "was old when its call began"),
        ("a deletion without Unlock", |run| hold(run).unlocking = None, DELETED),
        ("a deletion before Unlock", |run| hold(run).unlocking = Some(Duration::from_secs(6)), DELETED),
        ("an Unlock without effect", |run| hold(run).unlocked = Some(6), "still existed after its Unlock"),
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
    run.call(&leased(b"o/1/0", b"1", 1));
    run.execute(&Command::Transaction(leased(KEY, b"", 1)));
    run.execute(&Command::RevokeLease { lease: 1 });
    run.record.holds.push(Hold { won: 3, unlocking: None, unlocked: None, ..hold(&mut correct()).clone() });
    assert_eq!(judge(&run.record), [""; 0]);
}

#[test]
fn the_successes_of_native_clients_do_not_count_for_grpc() {
    let mut run = correct();
    run.record.holds.clear();
    assert_eq!(GrpcCounts::of(&run.record).violations().len(), 5);
    run.record.calls[0].protocol = Protocol::Grpc;
    let violations = GrpcCounts::of(&run.record).violations();
    assert!(violations.len() == 4 && !violations.concat().contains("changed a key"), "{violations:?}");
}
