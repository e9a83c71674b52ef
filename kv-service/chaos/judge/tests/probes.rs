//! Tests the comparison of the probes with the writes.

use std::ops::Range;
use std::time::Duration;

use super::{Run, check};
use crate::judge::{ProbeCounts, judge};
use crate::record::{Calm, Ending, Page, Probe, Reading, Write};

const COMPLETED: Ending = Ending::Completed { term: 1, start: 1 };
const NO_LEADER: &str = r#"{"health":"false","reason":"RAFT NO LEADER"}"#;
const LEARNER: &str = "[+]linearizable_read ok\n[-]non_learner failed: not supported for learner";

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl Run {
    /// Records writes at n1 that follow each other without a pause. All times are in milliseconds.
    fn writes(&mut self, time: Range<u64>, each: u64, ending: Ending) {
        for began in time.step_by(each as usize) {
            self.record.writes.push(Write { node: 0, time: millis(began)..millis(began + each), ending });
        }
    }

    /// Changes the result of the writes that begin during `time`.
    fn end_writes(&mut self, time: Range<u64>, ending: Ending) {
        let time = millis(time.start)..millis(time.end);
        let writes = self.record.writes.iter_mut().filter(|write| time.contains(&write.time.start));
        writes.for_each(|write| write.ending = ending);
    }

    /// Changes the answers to the probes that begin during `time`.
    fn answer(&mut self, page: Page, time: Range<u64>, status: Option<u16>, text: &str) {
        let time = millis(time.start)..millis(time.end);
        for probe in &mut self.record.probes {
            if probe.page == page && time.contains(&probe.time.start) {
                probe.status = status;
                probe.text = text.to_owned();
            }
        }
    }

    fn pass(&mut self, page: Page, time: Range<u64>) {
        self.answer(page, time, Some(200), "ok");
    }

    fn fail(&mut self, page: Page, time: Range<u64>, text: &str) {
        self.answer(page, time, Some(503), text);
    }
}

/// The node n1 writes quickly until second 10, stalls until 25, and then writes slowly. Seconds 40 to 60 are calm.
fn correct() -> Run {
    let mut run = Run::new();
    run.writes(0..10_000, 100, COMPLETED);
    run.writes(10_000..25_000, 3000, Ending::Unknown);
    run.writes(25_000..60_000, 1000, COMPLETED);
    run.record.calms.push(Calm { time: millis(40_000)..millis(60_000), members: vec![0] });
    for page in Page::ALL {
        for began in (0..60_000).step_by(500) {
            let time = millis(began)..millis(began + 10);
            run.record.probes.push(Probe { node: 0, page, time, status: Some(200), text: "ok".to_owned() });
        }
    }
    run.fail(Page::Readyz, 16_000..25_000, "no progress");
    run.fail(Page::Health, 16_000..25_000, "no progress");
    run.record.readings.push(Reading { node: 0, time: millis(1000), diverged: Some(0), note: None });
    run
}

#[test]
fn a_node_that_stays_ready_in_a_stall_is_a_violation() {
    check(
        correct,
        &[
            ("always ready", |run| run.pass(Page::Readyz, 0..60_000), "false green"),
            ("healthy once", |run| run.pass(Page::Health, 20_000..20_500), "false green"),
            ("noticed late", |run| run.pass(Page::Readyz, 16_000..18_500), "false green"),
        ],
    );
}

#[test]
fn a_failed_probe_of_a_working_node_is_a_violation() {
    check(
        correct,
        &[
            ("steady", |run| run.fail(Page::Readyz, 5000..5500, "?"), "while the node completed writes"),
            ("no leader", |run| run.fail(Page::Health, 5000..5500, NO_LEADER), "completed writes"),
            ("no answer", |run| run.answer(Page::Livez, 5000..5500, None, "reset"), "completed writes"),
            ("slow disk", |run| run.fail(Page::Readyz, 30_000..34_000, "?"), "all writes slowly"),
            ("calm", |run| run.fail(Page::Readyz, 50_000..50_500, "?"), "in a calm period"),
            ("calm learner", |run| run.fail(Page::Readyz, 50_000..50_500, LEARNER), "in a calm period"),
            ("long election", |run| run.fail(Page::Health, 50_000..53_000, NO_LEADER), "in a calm period"),
            ("not alive", |run| run.fail(Page::Livez, 20_000..20_500, "?"), "in a stall"),
            (
                "never recovers",
                |run| {
                    run.end_writes(40_000..60_000, Ending::Refused);
                    run.fail(Page::Readyz, 40_000..60_000, "?");
                },
                "in a calm period",
            ),
        ],
    );
}

#[test]
fn a_report_of_different_data_or_of_a_copy_is_a_violation() {
    check(
        correct,
        &[
            ("alarm", |run| run.fail(Page::Health, 20_000..20_500, "ALARM CORRUPT"), "CORRUPT is active"),
            ("metric", |run| run.record.readings[0].diverged = Some(1), "kv_state_diverged is set"),
            ("note", |run| run.record.readings[0].note = Some("is a copy of n2".into()), "reports a copy"),
        ],
    );
}

#[test]
fn answers_that_the_writes_allow_are_no_violation() {
    type Change = fn(&mut Run);
    let cases: [(&str, Change); 11] = [
        ("noticed within the margin", |run| run.pass(Page::Readyz, 16_000..18_000)),
        ("ready before the first answer", |run| run.pass(Page::Readyz, 23_000..25_000)),
        ("red before the first pending write", |run| run.fail(Page::Readyz, 9500..16_000, "?")),
        ("a learner", |run| run.fail(Page::Readyz, 0..9000, LEARNER)),
        ("a brief failure between slow writes", |run| run.fail(Page::Readyz, 30_000..32_000, "?")),
        ("red soon after a fault", |run| run.fail(Page::Readyz, 40_000..42_000, "?")),
        ("a brief election in a calm period", |run| run.fail(Page::Health, 50_000..51_000, NO_LEADER)),
        ("a quick election", |run| {
            run.end_writes(5000..10_000, Ending::Completed { term: 2, start: 1 });
            run.fail(Page::Health, 5000..5500, NO_LEADER);
        }),
        ("a quick restart", |run| {
            run.end_writes(5000..10_000, Ending::Completed { term: 1, start: 2 });
            run.answer(Page::Livez, 5000..5500, None, "connection refused");
        }),
        ("a full store", |run| {
            run.end_writes(10_000..25_000, Ending::Refused);
            run.pass(Page::Readyz, 0..60_000);
        }),
        ("another client completes a write", |run| {
            run.put("key", "value");
            run.record.calls[0].ended = millis(17_000);
            run.pass(Page::Readyz, 0..60_000);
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
    let counts = ProbeCounts::of(&correct().record);
    // Two pages have a probe each half second, from second 18 to 23.
    assert_eq!(counts.rightly_red, 2 * 10);
    // Three pages are steady for 8 s and calm for 18 s. `/livez` also passes during the 15 s of the stall.
    assert_eq!(counts.rightly_green, 3 * 2 * (8 + 18) + 2 * 15);
    assert_eq!(counts.violations(), [""; 0]);
    assert_eq!(ProbeCounts::of(&Run::new().record).violations().len(), 2);
}
