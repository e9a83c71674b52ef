use super::*;
use crate::record::{Restore, RestorePoint};

/// Returns a correct run with puts from 0 to 1 s and from 2 to 3 s, and with restores of the first one.
fn correct() -> Run {
    let mut run = Run::new();
    run.put("a", "1");
    let first = pairs(&run.model);
    run.put("a", "2");
    for point in [RestorePoint::Revision(2), RestorePoint::Time(Duration::from_millis(1500))] {
        run.record.restores.push(Restore { point, is_listed: true, result: Ok((2, first.clone())) });
    }
    run.record.restores.push(Restore {
        point: RestorePoint::Revision(1),
        is_listed: false,
        result: Err("gap".into()),
    });
    run
}

#[test]
fn a_restore_must_match_its_restore_point() {
    check(
        correct,
        &[
            (
                "a listed moment fails",
                |run| run.record.restores[2].is_listed = true,
                "although the target lists it",
            ),
            (
                "other keys",
                |run| run.record.restores[0].result = Ok((2, pairs(&run.model))),
                "differs from revision 2",
            ),
            (
                "another revision",
                |run| run.record.restores[0].point = RestorePoint::Revision(3),
                "has revision 2",
            ),
            (
                "too early",
                |run| run.record.restores[1].point = RestorePoint::Time(Duration::from_secs(4)),
                "and lacks",
            ),
            (
                "too late",
                |run| run.record.restores[1].result = Ok((3, pairs(&run.model))),
                "includes the later write",
            ),
        ],
    );
}
