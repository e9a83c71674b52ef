//! Collects the measurements, and prints them.

use std::time::Duration;

use crate::callers::default_workers;
use crate::workload::{COMMAND_BYTES, MAX_LOG, Sample, median};

const LOCK_FILE: &str = include_str!("../Cargo.lock");

/// Placeholder for a table cell with no measurement.
const NOTHING: &str = "–";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Library {
    Ours,
    Openraft,
    RaftRs,
}

#[derive(Clone, Copy)]
pub(crate) enum Layer {
    Core,
    Node,
    /// On several worker threads, scheduling decides the batch sizes, so results vary. One thread shows the cost of the
    /// library itself.
    NodeOnOneWorker,
    Replica,
}

#[derive(Clone, Copy)]
enum Figure {
    Writes,
    Latency,
    CpuTime,
}

/// A library in one setup.
pub(crate) struct Contender {
    library: Library,
    /// The setup's name, if the row measures this library in several setups. The table shows the best result.
    variant: Option<&'static str>,
    run: Box<dyn Fn(Duration) -> Sample>,
    samples: Vec<Sample>,
}

pub(crate) struct Row {
    pub(crate) layer: Layer,
    /// The number of commands in flight.
    pub(crate) load: usize,
    pub(crate) contenders: Vec<Contender>,
}

impl Layer {
    const fn figures(self) -> &'static [Figure] {
        match self {
            Self::Core | Self::Node | Self::Replica => &[Figure::Writes, Figure::Latency],
            Self::NodeOnOneWorker => &[Figure::CpuTime],
        }
    }
}

impl Figure {
    fn better(self, one: f64, other: f64) -> f64 {
        match self {
            Self::Writes => one.max(other),
            Self::Latency | Self::CpuTime => one.min(other),
        }
    }

    /// A result above 1 means that this library is faster.
    fn ratio(self, ours: f64, peer: f64) -> f64 {
        match self {
            Self::Writes => ours / peer,
            Self::Latency | Self::CpuTime => peer / ours,
        }
    }

    const fn unit(self) -> &'static str {
        match self {
            Self::Writes => "writes/s",
            Self::Latency => "median latency",
            Self::CpuTime => "CPU time per write",
        }
    }

    fn text(self, value: f64) -> String {
        match self {
            Self::Writes => grouped(value),
            Self::Latency => format!("{value:.1} µs"),
            Self::CpuTime => format!("{value:.2} µs"),
        }
    }
}

impl Contender {
    pub(crate) fn new(library: Library, run: impl Fn(Duration) -> Sample + 'static) -> Self {
        Self { library, variant: None, run: Box::new(run), samples: Vec::new() }
    }

    pub(crate) fn with_variant(self, variant: &'static str) -> Self {
        Self { variant: Some(variant), ..self }
    }

    pub(crate) fn measure(&mut self, duration: Duration) {
        self.samples.push((self.run)(duration));
    }

    fn values(&self, figure: Figure) -> Vec<f64> {
        let value = |sample: &Sample| match figure {
            Figure::Writes => Some(sample.writes_per_second),
            Figure::Latency => sample.latency,
            Figure::CpuTime => sample.cpu_time,
        };
        self.samples.iter().filter_map(value).collect()
    }

    fn name(&self, layer: Layer, load: usize) -> String {
        let layer = match layer {
            Layer::Core => "core",
            Layer::Node => "node",
            Layer::NodeOnOneWorker => "one-worker",
            Layer::Replica => "replica",
        };
        let library = match self.library {
            Library::Ours => "ours",
            Library::Openraft => "openraft",
            Library::RaftRs => "raft-rs",
        };
        match self.variant {
            Some(variant) => format!("{layer}/{load}/{library}/{variant}"),
            None => format!("{layer}/{load}/{library}"),
        }
    }
}

impl Row {
    /// Keeps the contenders whose name contains `filter`.
    pub(crate) fn select(&mut self, filter: &str) {
        self.contenders.retain(|contender| contender.name(self.layer, self.load).contains(filter));
    }

    fn title(&self) -> String {
        let load = self.load;
        let plural = if load == 1 { "" } else { "s" };
        match self.layer {
            Layer::Core => format!("core, {load} command{plural} per round"),
            Layer::Node => format!("node, {load} caller{plural}"),
            Layer::NodeOnOneWorker => format!("node on one worker thread, {load} caller{plural}"),
            Layer::Replica => format!("`Replica`, TCP and synced log, {load} caller{plural}"),
        }
    }

    fn result(&self, library: Library, figure: Figure) -> Option<f64> {
        let setups = self.contenders.iter().filter(|contender| contender.library == library);
        let medians = setups.filter_map(|contender| median(contender.values(figure)));
        medians.reduce(|one, other| figure.better(one, other))
    }

    /// Returns `None` if no contender has measured this figure.
    fn line(&self, figure: Figure) -> Option<String> {
        let ours = self.result(Library::Ours, figure);
        let openraft = self.result(Library::Openraft, figure);
        let raft_rs = self.result(Library::RaftRs, figure);
        let faster_peer = openraft.into_iter().chain(raft_rs).reduce(|one, other| figure.better(one, other));
        let ratio = match (ours, faster_peer) {
            (None, None) => return None,
            (Some(ours), Some(peer)) => format!("{:.2}", figure.ratio(ours, peer)),
            _ => NOTHING.to_owned(),
        };
        let cell = |value: Option<f64>| value.map_or_else(|| NOTHING.to_owned(), |value| figure.text(value));
        let cells = [ours, openraft, raft_rs].map(cell).join(" | ");
        Some(format!("| {}: {} | {cells} | {ratio} |", self.title(), figure.unit()))
    }
}

/// Rounds a number and adds thousands separators.
fn grouped(value: f64) -> String {
    let mut text = format!("{value:.0}");
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}

fn version(package: &str) -> &'static str {
    let heading = format!("name = \"{package}\"\nversion = \"");
    let (_, rest) = LOCK_FILE.split_once(&heading).expect("the lock file has each dependency");
    rest.split('"').next().unwrap_or_default()
}

/// Prints each contender's throughput range to stderr, because stdout is reserved for the Markdown report.
pub(crate) fn print_ranges(rows: &[Row]) {
    eprintln!("\n{:<36}{:>12}{:>12}{:>12}", "writes/s", "slowest", "median", "fastest");
    for row in rows {
        for contender in &row.contenders {
            let rates = contender.values(Figure::Writes);
            let slowest = rates.iter().copied().reduce(f64::min);
            let fastest = rates.iter().copied().reduce(f64::max);
            let cells = [slowest, median(rates), fastest].into_iter().flatten();
            let cells: String = cells.map(|rate| format!("{:>12}", grouped(rate))).collect();
            eprintln!("{:<36}{cells}", contender.name(row.layer, row.load));
        }
    }
    eprintln!();
}

pub(crate) fn print_table(rows: &[Row]) {
    println!("| three nodes | this library | openraft | raft-rs | ratio to the faster peer |");
    println!("|---|--:|--:|--:|--:|");
    for row in rows {
        for line in row.layer.figures().iter().filter_map(|figure| row.line(*figure)) {
            println!("{line}");
        }
    }
}

pub(crate) fn print_method(turns: u32, turn: Duration) {
    let workers = default_workers();
    let longest_log = grouped(MAX_LOG as f64);
    println!(
        "
A ratio above 1 means that this library is faster. Each figure is the median of {turns} alternating turns of {turn:?}.
Commands have {COMMAND_BYTES} bytes, and the state machine sums a number from each. At the end, all three nodes must have
applied exactly the written commands. All libraries share one process, in which mimalloc keeps freed memory.

* Core: one thread without a runtime. openraft has no public core without I/O.
* Node: tokio with {workers} worker threads. Each caller is a task that awaits its write on the leader. The time ends with
  the last reply.
* Node on one worker thread: the same, measured by the CPU time of the whole process, callers included.
* Cores and nodes keep their logs in memory, pass messages without encoding them, and take no snapshots.
  A new cluster starts after {longest_log} commands.
* openraft has the batch sizes of its own benchmark. The better of sequential and pipelined appends counts.
* raft-rs has the limits of TiKV, `skip_bcast_commit` and `batch_append`. All waiting commands form one proposal.
  It has no node, so a minimal task of the benchmark drives it, without metrics or limits on its queue.
* `Replica` has its default options. The three replicas use loopback TCP, and share the runtime and one disk.
"
    );
    let versions = ["raft-core", "openraft", "raft", "tokio"].map(|name| format!("{name} {}", version(name)));
    println!("Versions: {}.", versions.join(", "));
}
