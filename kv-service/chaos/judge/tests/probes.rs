//! Tests the comparison of the probes with the writes.

use std::ops::Range;
use std::time::Duration;

use super::{Run, check};
use crate::judge::{ProbeCounts, judge};
use crate::record::{CalmPeriod, HealthEndpoint, Probe, Reading, Write, WriteOutcome};

const COMPLETED: WriteOutcome = WriteOutcome::Completed { term: 1, start: 1 };
const NO_LEADER: &str = r#"{"health":"false","reason":"RAFT NO LEADER"}"#;
const LEARNER: &str = "[+]linearizable_read ok\n[-]non_learner failed: not supported for learner";

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl Run {
    /// Records writes at n1 that follow each other without a pause. All times are in milliseconds.
    fn writes(&mut self, time: Range<u64>, latency: u64, outcome: WriteOutcome) {
        for began in time.step_by(latency as usize) {
            self.record.writes.push(Write { node: 0, time: millis(began)..millis(began + latency), outcome });
        }
    }

    /// Changes the result of the writes that begin during `time`.
    fn set_write_outcomes(&mut self, time: Range<u64>, outcome: WriteOutcome) {
        let time = millis(time.start)..millis(time.end);
        let writes = self.record.writes.iter_mut().filter(|write| time.contains(&write.time.start));
        writes.for_each(|write| write.outcome = outcome);
    }

    /// Changes the responses to the probes that begin during `time`.
    fn set_responses(&mut self, page: HealthEndpoint, time: Range<u64>, status: Option<u16>, text: &str) {
        let time = millis(time.start)..millis(time.end);
        for probe in &mut self.record.probes {
            if probe.page == page && time.contains(&probe.time.start) {
                probe.status = status;
                probe.text = text.to_owned();
            }
        }
    }

    fn pass(&mut self, page: HealthEndpoint, time: Range<u64>) {
        self.set_responses(page, time, Some(200), "ok");
    }

    fn fail(&mut self, page: HealthEndpoint, time: Range<u64>, text: &str) {
        self.set_responses(page, time, Some(503), text);
    }
}

/// The node n1 writes quickly until second 10, stalls until 25, and then writes slowly. Seconds 40 to 60 are calm (free of faults).
fn correct() -> Run {
    let mut run = Run::new();
    run.writes(0..10_000, 100, COMPLETED);
    run.writes(10_000..25_000, 3000, WriteOutcome::Unknown);
    run.writes(25_000..60_000, 1000, COMPLETED);
    run.record.calm_periods.push(CalmPeriod { time: millis(40_000)..millis(60_000), members: vec![0] });
    for page in HealthEndpoint::ALL {
        for began in (0..60_000).step_by(500) {
            let time = millis(began)..millis(began + 10);
            run.record.probes.push(Probe { node: 0, page, time, status: Some(200), text: "ok".to_owned() });
        }
    }
    run.fail(HealthEndpoint::Readyz, 16_000..25_000, "no progress");
    run.fail(HealthEndpoint::Health, 16_000..25_000, "no progress");
    run.record.readings.push(Reading { node: 0, time: millis(1000), diverged: Some(0), note: None });
    run
}

#[test]
fn a_node_that_stays_ready_in_a_stall_is_a_violation() {
    check(
        correct,
        &[
            ("always ready", |run| run.pass(HealthEndpoint::Readyz, 0..60_000), "false green"),
            ("healthy once", |run| run.pass(HealthEndpoint::Health, 20_000..20_500), "false green"),
            ("noticed late", |run| run.pass(HealthEndpoint::Readyz, 16_000..18_500), "false green"),
        ],
    );
}

#[test]
fn a_failed_probe_of_a_working_node_is_a_violation() {
    check(
        correct,
        &[
            (
                "steady",
                |run| run.fail(HealthEndpoint::Readyz, 5000..5500, "?"),
                "while the node completed writes",
            ),
            ("no leader", |run| run.fail(HealthEndpoint::Health, 5000..5500, NO_LEADER), "completed writes"),
            (
                "no answer",
                |run| run.set_responses(HealthEndpoint::Livez, 5000..5500, None, "reset"),
                "completed writes",
            ),
            ("slow disk", |run| run.fail(HealthEndpoint::Readyz, 30_000..34_000, "?"), "all writes slowly"),
            ("calm", |run| run.fail(HealthEndpoint::Readyz, 50_000..50_500, "?"), "in a calm period"),
            (
                "calm learner",
                |run| run.fail(HealthEndpoint::Readyz, 50_000..50_500, LEARNER),
                "in a calm period",
            ),
            (
                "long election",
                |run| run.fail(HealthEndpoint::Health, 50_000..53_000, NO_LEADER),
                "in a calm period",
            ),
            ("not alive", |run| run.fail(HealthEndpoint::Livez, 20_000..20_500, "?"), "in a stall"),
            (
                "never recovers",
                |run| {
                    run.set_write_outcomes(40_000..60_000, WriteOutcome::Refused);
                    run.fail(HealthEndpoint::Readyz, 40_000..60_000, "?");
                },
                "in a calm period",
            ),
        ],
    );
}

#[test]
fn a_report_of_divergence_or_a_cloned_member_is_a_violation() {
    check(
        correct,
        &[
            (
                "alarm",
                |run| run.fail(HealthEndpoint::Health, 20_000..20_500, "ALARM CORRUPT"),
                "CORRUPT is active",
            ),
            ("metric", |run| run.record.readings[0].diverged = Some(1), "kv_state_diverged is set"),
            ("note", |run| run.record.readings[0].note = Some("is a copy of n2".into()), "reports a copy"),
        ],
    );
}

#[test]
fn probes_consistent_with_the_writes_are_accepted() {
    type Change = fn(&mut Run);
    let cases: [(&str, Change); 11] = [
        ("noticed within the margin", |run| run.pass(HealthEndpoint::Readyz, 16_000..18_000)),
        ("ready before the first answer", |run| run.pass(HealthEndpoint::Readyz, 23_000..25_000)),
        ("red before the first pending write", |run| run.fail(HealthEndpoint::Readyz, 9500..16_000, "?")),
        ("a learner", |run| run.fail(HealthEndpoint::Readyz, 0..9000, LEARNER)),
        ("a brief failure between slow writes", |run| run.fail(HealthEndpoint::Readyz, 30_000..32_000, "?")),
        ("red soon after a fault", |run| run.fail(HealthEndpoint::Readyz, 40_000..42_000, "?")),
        ("a brief election in a calm period", |run| {
            run.fail(HealthEndpoint::Health, 50_000..51_000, NO_LEADER)
        }),
        ("a quick election", |run| {
            run.set_write_outcomes(5000..10_000, WriteOutcome::Completed { term: 2, start: 1 });
            run.fail(HealthEndpoint::Health, 5000..5500, NO_LEADER);
        }),
        ("a quick restart", |run| {
            run.set_write_outcomes(5000..10_000, WriteOutcome::Completed { term: 1, start: 2 });
            run.set_responses(HealthEndpoint::Livez, 5000..5500, None, "connection refused");
        }),
        ("a full store", |run| {
            run.set_write_outcomes(10_000..25_000, WriteOutcome::Refused);
            run.pass(HealthEndpoint::Readyz, 0..60_000);
        }),
        ("another client completes a write", |run| {
            run.put("key", "value");
            run.record.calls[0].ended = millis(17_000);
            run.pass(HealthEndpoint::Readyz, 0..60_000);
        }),
    ];
    for (name, change) in cases {
        let mut run = correct();
        change(&mut run);
        assert_eq!(judge(&run.record), [""; 0], "{name}");
    }
}

#[test]
fn the_counts_show_what_was_compared() {
    let counts = ProbeCounts::from_record(&correct().record);
    // `/readyz` and `/health` are probed every half second, from second 18 to 23.
    assert_eq!(counts.rightly_red, 2 * 10);
    // All three endpoints are steady for 8 s and calm for 18 s. `/livez` also passes during the 15 s of the stall.
    assert_eq!(counts.rightly_green, 3 * 2 * (8 + 18) + 2 * 15);
    assert_eq!(counts.violations(), [""; 0]);
    assert_eq!(ProbeCounts::from_record(&Run::new().record).violations().len(), 2);
}
