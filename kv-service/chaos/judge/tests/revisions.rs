use super::*;
use crate::record::NodeRead;

/// Returns a correct run. Node 1 lags behind node 0, and a slow read of node 0 ends after a newer read.
fn correct() -> Run {
    let read = |node, is_serializable, began, ended, revision| NodeRead {
        node,
        is_serializable,
        time: Duration::from_secs(began)..Duration::from_secs(ended),
        revision,
    };
    let mut run = Run::new();
    run.record.node_reads = vec![
        read(0, true, 0, 1, 5),
        read(0, true, 2, 5, 5),
        read(0, false, 3, 4, 8),
        read(1, true, 6, 7, 2),
        read(0, true, 8, 9, 8),
        read(0, true, 10, 11, 8),
    ];
    run
}

#[test]
fn detects_a_node_that_goes_back_in_time() {
    const FALLS: &str = "a node went back in time";
    let cases: [Case; 3] = [
        ("below a serializable read", |run| run.record.node_reads[1].revision = 4, FALLS),
        (
            "below a linearizable read, but not the last one",
            |run| run.record.node_reads[4].revision = 7,
            FALLS,
        ),
        ("a linearizable read falls", |run| run.record.node_reads[2].revision = 4, FALLS),
    ];
    check(correct, &cases);
}

#[test]
fn reports_each_fall_once() {
    let mut run = correct();
    run.record.node_reads[4..].iter_mut().for_each(|read| read.revision = 1);
    assert_eq!(judge(&run.record).len(), 1);
}
