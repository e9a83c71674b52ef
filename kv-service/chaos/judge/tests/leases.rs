use super::*;
use crate::record::Lease;

const ID: u64 = 7;

/// Returns a correct run. A lease with a TTL of 2 s has two keys, and ends at revision 4.
/// Then 40 more writes follow.
fn correct() -> Run {
    let mut run = Run::new();
    run.execute(&Command::GrantLease { lease: ID, ttl_ms: 2000 });
    run.call(&leased_put(b"o/7/0", b"1", ID).then(leased_put(b"o/7/1", b"1", ID).then.remove(0)));
    run.put("r", "2");
    run.execute(&Command::RevokeLease { lease: ID });
    (3..43).for_each(|number: u64| run.put("r", &number.to_string()));
    run.record.leases.push(Lease {
        owner: 1,
        protocol: Protocol::Native,
        renewals: 1,
        id: ID,
        ttl: Duration::from_secs(2),
        renewed_at: Duration::from_secs(1),
        revoked_at: None,
        not_found_at: Some(Duration::from_secs(4)),
        abandoned_at: Duration::from_secs(4),
    });
    run
}

fn lease(run: &mut Run) -> &mut Lease {
    &mut run.record.leases[0]
}

/// Changes the run so that the keys of the lease are deleted only at the end of the run.
fn delay_expiry(run: &mut Run) {
    let end = run.record.history.remove(3);
    run.record.history.push(end);
    for call in &mut run.record.calls[2..] {
        if let Outcome::Answered { revision, .. } = &mut call.outcome {
            *revision -= 1;
        }
    }
}

#[test]
fn detects_each_lease_violation() {
    let cases: [Case; 5] = [
        (
            "an early end",
            |run| (lease(run).ttl, lease(run).not_found_at) = (Duration::from_secs(6), None),
            "a lease ended at revision 4, before its TTL expired",
        ),
        (
            "a renewal finds no lease",
            |run| lease(run).not_found_at = Some(Duration::from_secs(2)),
            "although its owner had renewed it in time",
        ),
        ("a late end", delay_expiry, "a lease without an owner still existed after 9.75s of service"),
        (
            "half of the keys stay",
            |run| drop(run.record.history[3].remove(&b"o/7/0"[..])),
            "must not exist (o/7/1 deleted)",
        ),
        ("a key is added after the end", add_key, "adds o/7/2 to lease 7, which had ended at revision 4"),
    ];
    check(correct, &cases);
}

fn add_key(run: &mut Run) {
    run.execute(&Command::GrantLease { lease: ID, ttl_ms: 2000 });
    run.call(&leased_put(b"o/7/2", b"1", ID));
}

#[test]
fn a_lease_may_end_when_its_owner_revokes_it_and_each_leader_can_extend_it() {
    let mut run = correct();
    lease(&mut run).ttl = Duration::from_secs(6);
    lease(&mut run).not_found_at = None;
    lease(&mut run).revoked_at = Some(Duration::from_secs(3));
    assert_eq!(judge(&run.record), [""; 0]);

    let mut run = correct();
    delay_expiry(&mut run);
    for (number, call) in (1..).zip(&mut run.record.calls) {
        if let Outcome::Answered { term, .. } = &mut call.outcome {
            *term = number;
        }
    }
    assert!(!judge(&run.record).iter().any(|violation| violation.contains("without an owner")));
}
