//! Writes the result of a run as an HTML page, and prints a summary.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::clients::GUARDED_KEY;
use crate::judge::{GrpcCounts, ProbeCounts};
use crate::nemesis::Injected;
use crate::phase::Phase;
use crate::record::{Call, Outcome, Received, Record};

const STYLE: &str = "\
:root{color-scheme:light dark;--line:light-dark(#d0d7de,#3d444d);--good:light-dark(#1a7f37,#3fb950);\
--bad:light-dark(#cf222e,#f85149);--fault:light-dark(#ffd8b5,#5a3a1a)} \
body{font:15px/1.5 system-ui,sans-serif;max-width:60rem;margin:auto;padding:1rem} \
h1{border-left:.4rem solid var(--good);padding-left:.8rem} h1.bad{border-color:var(--bad)} \
.wide{overflow-x:auto} svg{min-width:44rem;width:100%} svg text{font-size:11px;fill:currentColor} \
table{border-collapse:collapse} td,th{border-bottom:1px solid var(--line);padding:.2rem .8rem .2rem 0;text-align:left;\
vertical-align:top} td.n{text-align:right} pre,code{white-space:pre-wrap;overflow-wrap:anywhere;font-size:13px}";

/// The width and the height of the chart, in units of its SVG image.
const CHART_SIZE: (f64, f64) = (900.0, 160.0);
const SHOWN_OUTAGES: usize = 10;

#[derive(Default)]
pub(crate) struct Report {
    /// The command that repeats the run.
    pub(crate) command: String,
    /// The time from the start of the run until the clients stopped.
    pub(crate) length: Duration,
    pub(crate) record: Record,
    pub(crate) faults: Vec<Injected>,
    pub(crate) noise: Vec<Phase>,
    pub(crate) events: Vec<(Duration, String)>,
    pub(crate) violations: Vec<String>,
}

impl Report {
    /// Writes `report.html`, and prints a summary. If there are violations, also writes all calls
    /// to `calls.txt`, and all probes to `probes.txt`.
    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        let path = dir.join("report.html");
        fs::write(&path, self.page()).with_context(|| path.display().to_string())?;
        if !self.violations.is_empty() {
            let calls: String = self.record.calls.iter().map(|call| format!("{call}\n")).collect();
            fs::write(dir.join("calls.txt"), calls).context("calls.txt")?;
            let probes: String = self.record.probes.iter().map(|probe| format!("{probe}\n")).collect();
            fs::write(dir.join("probes.txt"), probes).context("probes.txt")?;
        }
        println!("{}\n{}\n{}", self.verdict(), self.summary(), GrpcCounts::from_record(&self.record));
        println!("{}\n{}", ProbeCounts::from_record(&self.record), self.noise_summary());
        for (outage, fault) in self.outages().iter().take(3) {
            println!("  {} ms without a write: {}", outage.as_millis(), fault.description);
        }
        self.violations.iter().for_each(|violation| println!("\n{violation}"));
        println!("{}", path.display());
        Ok(())
    }

    fn verdict(&self) -> String {
        match self.violations.len() {
            0 => "No violation".to_owned(),
            1 => "1 violation".to_owned(),
            count => format!("{count} violations"),
        }
    }

    fn summary(&self) -> String {
        let (answered, seconds) = (self.answered().count(), self.length.as_secs_f64());
        let Record { calls, leases, watched, history, restores, .. } = &self.record;
        let received = watched.iter().flat_map(|watched| &watched.received);
        let received = received.filter(|(_, received)| matches!(received, Received::Update(_))).count();
        let guarded = history.iter().filter(|changes| changes.contains_key(GUARDED_KEY)).count();
        format!(
            "{} faults in {seconds:.0} s; {} calls, {answered} of them successful, {:.0} a second; \
             {received} updates on {} watches; {} leases; {guarded} writes by lock holders; \
             {} of {} point-in-time restores succeeded",
            self.faults.len(),
            calls.len(),
            answered as f64 / seconds.max(1.0),
            watched.len(),
            leases.len(),
            restores.iter().filter(|restore| restore.result.is_ok()).count(),
            restores.len()
        )
    }

    fn noise_summary(&self) -> String {
        let mut counts = BTreeMap::<_, u32>::new();
        self.noise.iter().for_each(|phase| *counts.entry(&phase.kind).or_default() += 1);
        let kinds: Vec<_> = counts.iter().map(|(kind, count)| format!("{count} × {kind}")).collect();
        if kinds.is_empty() { "no noise".to_owned() } else { format!("noise: {}", kinds.join(", ")) }
    }

    fn answered(&self) -> impl Iterator<Item = &Call> {
        self.record.calls.iter().filter(|call| call.revision().is_some())
    }

    fn page(&self) -> String {
        let verdict = self.verdict();
        let class = if self.violations.is_empty() { "good" } else { "bad" };
        let mut page = format!(
            "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\
             <title>{verdict}</title><style>{STYLE}</style><h1 class=\"{class}\">{verdict}</h1><p>{}</p>\
             <p>{}</p><p>{}</p><p><code>{}</code></p>",
            self.summary(),
            GrpcCounts::from_record(&self.record),
            ProbeCounts::from_record(&self.record),
            self.command
        );
        for violation in &self.violations {
            _ = write!(page, "<pre>{}</pre>", escape(violation));
        }
        _ = write!(page, "<h2>Successful calls per second</h2><div class=\"wide\">{}</div>", self.chart());
        let outages = self.outages();
        let outages = outages.iter().take(SHOWN_OUTAGES).map(|(outage, fault)| {
            [
                outage.as_millis().to_string(),
                format!("{:.1}", fault.time.start.as_secs_f64()),
                fault.description.clone(),
            ]
        });
        table(&mut page, "Longest times without a successful write", ["ms", "Fault at s", "Fault"], outages);
        table(&mut page, "Errors", ["Count", "First at s", "Error"], self.errors().into_iter());
        let phases: String = self.noise.iter().map(|phase| format!("<li>{phase}")).collect();
        _ = write!(page, "<h2>Noisy client</h2><p>{}</p><ol>{phases}</ol>", self.noise_summary());
        page.push_str("<details><summary>All events</summary><pre>");
        for (time, event) in &self.events {
            _ = writeln!(page, "{:9.3} {}", time.as_secs_f64(), escape(event));
        }
        page.push_str("</pre></details></html>\n");
        page
    }

    /// Draws the number of successful calls in each second, and the times of the faults.
    fn chart(&self) -> String {
        let mut calls_per_second = vec![0_u32; self.length.as_secs() as usize + 1];
        for call in self.answered() {
            if let Some(count) = calls_per_second.get_mut(call.ended.as_secs() as usize) {
                *count += 1;
            }
        }
        let ((width, height), peak) =
            (CHART_SIZE, calls_per_second.iter().copied().max().unwrap_or(0).max(1));
        let scale = width / calls_per_second.len() as f64;
        let mut chart = format!(
            "<svg viewBox=\"0 -14 {width} {}\" role=\"img\"><text y=\"-3\">{peak}</text>",
            height + 32.0
        );
        for Injected { description: what, time, .. } in &self.faults {
            let (x, length) =
                (time.start.as_secs_f64() * scale, (time.end - time.start).as_secs_f64() * scale);
            _ = write!(
                chart,
                "<rect x=\"{x:.1}\" width=\"{:.1}\" height=\"{height}\" fill=\"var(--fault)\"><title>{}</title></rect>",
                length.max(1.0),
                escape(what)
            );
        }
        for (second, count) in calls_per_second.iter().enumerate() {
            let (x, bar) = (second as f64 * scale, f64::from(*count) / f64::from(peak) * height);
            let (y, width) = (height - bar, scale * 0.8);
            _ = write!(
                chart,
                "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.2}\" height=\"{bar:.1}\" fill=\"var(--good)\"/>"
            );
        }
        for second in (0..calls_per_second.len()).step_by(calls_per_second.len().div_ceil(12)) {
            _ = write!(
                chart,
                "<text x=\"{:.1}\" y=\"{}\">{second} s</text>",
                second as f64 * scale,
                height + 14.0
            );
        }
        chart + "</svg>"
    }

    /// For each fault, returns the longest time without a successful write between the start of
    /// this fault and the start of the next one. The longest times come first.
    fn outages(&self) -> Vec<(Duration, &Injected)> {
        let writes = self.answered().filter(|call| call.has_changed());
        let mut writes: Vec<_> = writes.map(|call| call.ended).collect();
        writes.sort_unstable();
        let ends = self.faults.iter().skip(1).map(|next| next.time.start).chain([self.length]);
        let mut outages = Vec::new();
        for (fault, end) in self.faults.iter().zip(ends) {
            let start = fault.time.start;
            let during = writes.iter().copied().filter(|write| (start..end).contains(write));
            let times: Vec<_> = [start].into_iter().chain(during).chain([end]).collect();
            let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
            outages.push((longest, fault));
        }
        outages.sort_by_key(|(outage, _)| std::cmp::Reverse(*outage));
        outages
    }

    /// Groups the errors whose texts differ only in numbers. For each group, returns the number of
    /// errors, and the time and the text of the first error.
    fn errors(&self) -> Vec<[String; 3]> {
        let mut kinds: BTreeMap<String, (u64, &Call, &str)> = BTreeMap::new();
        for call in &self.record.calls {
            if let Outcome::NotApplied(error) | Outcome::Unknown(error) = &call.outcome {
                let kind = error.chars().filter(|letter| !letter.is_ascii_digit()).collect();
                kinds.entry(kind).or_insert((0, call, error)).0 += 1;
            }
        }
        let mut errors: Vec<_> = kinds.into_values().collect();
        errors.sort_by_key(|(count, ..)| std::cmp::Reverse(*count));
        let row = |(count, call, error): (u64, &Call, &str)| {
            [count.to_string(), format!("{:.1}", call.ended.as_secs_f64()), error.to_owned()]
        };
        errors.into_iter().map(row).collect()
    }
}

fn table(page: &mut String, title: &str, head: [&str; 3], rows: impl Iterator<Item = [String; 3]>) {
    let [first, second, third] = head;
    _ = write!(page, "<h2>{title}</h2><div class=\"wide\"><table><tr><th>{first}<th>{second}<th>{third}");
    for [first, second, third] in rows {
        _ = write!(page, "<tr><td class=\"n\">{first}<td>{second}<td>{}", escape(&third));
    }
    page.push_str("</table></div>");
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
