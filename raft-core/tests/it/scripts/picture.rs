//! Draws a script as a sequence diagram. Each node has a column (its *lane*), and time passes from top to
//! bottom.
//!
//! The colour of a lane is the role of the node. The picture shows the role, the term and the log of a node
//! after each caption, and wherever they change. An arrow stands for the messages that a command delivers or
//! drops on one connection. Commands that run with `quietly` have no arrows.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use raft_core::message::AppendOutcome;
use raft_core::testing::cluster::kind;
use raft_core::{Block, Message, RoleName};

use crate::support::Peer;

/// The total width of all lanes and of the gaps after them, in pixels.
const WIDTH: i32 = 576;
const MARGIN: i32 = 16;
const LINE_HEIGHT: i32 = 20;
/// Space above and below the text in a lane.
const PADDING: i32 = 3;
/// Side of the square that stands for an entry.
const ENTRY_SIZE: i32 = 18;

const BOLD: &str = " font-weight='bold'";
const ALIGN_LEFT: &str = " text-anchor='start'";

/// A picture that grows downwards.
#[derive(Debug)]
pub(super) struct Picture {
    lanes: Vec<Lane>,
    /// The vertical position at which the picture ends so far.
    y: i32,
    /// The SVG elements for the colours of the lanes. All elements in `foreground` lie on top of them.
    background: String,
    foreground: String,
}

#[derive(Clone, Debug, Default)]
struct Lane {
    /// The node state that was drawn last in this lane. Adding a caption clears this field, so that the state
    /// is drawn again below the caption.
    state: NodeState,
    /// The vertical position at which the current colour of the lane begins.
    top: i32,
}

/// The state of a node, as a picture shows it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct NodeState {
    colour: &'static str,
    role: String,
    term: String,
    log: Vec<Entry>,
}

/// The term of an entry, and whether the node knows that the entry is committed.
type Entry = (u64, bool);

/// Messages on their way from one node to another.
#[derive(Debug)]
pub(super) struct Transmission {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) messages: Vec<Message>,
    pub(super) arrives: bool,
}

impl NodeState {
    pub(super) fn from_peer(peer: &Peer) -> Self {
        let colour = match peer.role() {
            RoleName::Follower => "#ddf4ff",
            RoleName::PreCandidate => "#fff8c5",
            RoleName::Candidate => "#ffd8b5",
            RoleName::Leader => "#aceebb",
        };
        let (first, commit) = (peer.raft.status().base.index.next().0, peer.commit());
        let log = (first..).zip(peer.log()).map(|(index, term)| (term, index <= commit)).collect();
        Self { colour, role: peer.role().to_string(), term: format!("term {}", peer.term()), log }
    }

    pub(super) fn down() -> Self {
        Self { colour: "#d0d7de", role: "down".to_owned(), ..Self::default() }
    }
}

impl Picture {
    pub(super) fn new(nodes: usize) -> Self {
        let lanes = vec![Lane::default(); nodes];
        let mut picture = Self { lanes, y: MARGIN, background: String::new(), foreground: String::new() };
        for node in 0..nodes {
            picture.text(picture.lane_centre(node), MARGIN, BOLD, &format!("node {}", node + 1));
        }
        picture.y += LINE_HEIGHT;
        picture
    }

    /// Adds a caption. Each line of `text` starts with `# `.
    pub(super) fn caption(&mut self, text: &str) {
        (0..self.lanes.len()).for_each(|node| self.end_colour(node));
        self.y += LINE_HEIGHT / 2;
        for line in text.lines() {
            self.text(MARGIN, self.y, ALIGN_LEFT, line.trim_start_matches("# "));
            self.y += LINE_HEIGHT;
        }
        self.y += LINE_HEIGHT / 4;
        self.lanes.fill(Lane { state: NodeState::default(), top: self.y });
    }

    /// Writes the role, the term and the log of each node, if they have changed.
    pub(super) fn nodes(&mut self, states: Vec<NodeState>) {
        let mut end = self.y;
        for (node, state) in states.into_iter().enumerate() {
            let before = self.lanes[node].state.clone();
            if state == before {
                continue;
            }
            let (x, mut y) = (self.lane_centre(node), self.y + PADDING);
            if state.role != before.role {
                self.end_colour(node);
                self.text(x, y, BOLD, &state.role);
                y += LINE_HEIGHT;
            }
            if state.term != before.term && !state.term.is_empty() {
                self.text(x, y, "", &state.term);
                y += LINE_HEIGHT;
            }
            if state.log != before.log && !state.log.is_empty() {
                self.log(x, y, &state.log);
                y += LINE_HEIGHT;
            }
            self.lanes[node].state = state;
            end = end.max(y + PADDING);
        }
        self.y = end;
    }

    /// Draws the messages of one command.
    pub(super) fn messages(&mut self, transmissions: &[Transmission]) {
        let Some(first) = transmissions.first() else { return };
        let same_receiver = transmissions.iter().all(|transmission| transmission.to == first.to);
        for Transmission { from, to, messages, arrives } in transmissions {
            let [from, to] = [from, to].map(|number| self.lane_centre(*number as usize - 1));
            let direction = (to - from).signum();
            let (edge, gap) = (direction * self.half_lane_width(), direction * self.lane_spacing() / 2);
            // If all messages go to one node, the labels are near the senders, so that the labels do not
            // overlap. Otherwise the labels are near the receivers. The label of a lost message is always
            // near its sender.
            let label_x = if same_receiver || !arrives { from + gap } else { to - gap };
            match &entries(messages)[..] {
                [] => self.text(label_x, self.y, "", messages.last().map_or("", message_label)),
                entries => self.log(label_x, self.y, entries),
            }
            self.arrow(from + edge, if *arrives { to - edge } else { label_x }, *arrives);
        }
        self.y += 2 * LINE_HEIGHT;
    }

    /// Draws an arrow below the labels of messages. If the messages are lost, the arrow ends with a cross.
    fn arrow(&mut self, start: i32, end: i32, arrives: bool) {
        let (top, bottom) = (self.y + 24, self.y + 34);
        _ = writeln!(self.foreground, "<path d='M{start} {top}L{end} {bottom}' stroke='#57606a'/>");
        // A vector in the direction of the arrow, with a length of 8 pixels.
        let (x, y) = (f64::from(end - start), f64::from(bottom - top));
        let [x, y] = [x, y].map(|part| part * 8.0 / (x * x + y * y).sqrt());
        _ = match arrives {
            true => writeln!(
                self.foreground,
                "<path d='M{end} {bottom}l{:.1} {:.1} {y:.1} {:.1}z' fill='#57606a'/>",
                -x - y / 2.0,
                x / 2.0 - y,
                -x
            ),
            false => {
                writeln!(self.foreground, "<path d='M{end} {bottom}m-4-4l8 8m0-8l-8 8' stroke='#cf222e'/>")
            }
        };
    }

    /// Adds a legend that explains the squares, and returns the SVG file. The file has no empty line, so that
    /// it can be a part of a Markdown document.
    pub(super) fn finish(mut self, title: &str) -> String {
        self.caption("");
        for (x, entry, meaning) in
            [(MARGIN, (2, false), "an entry of term 2"), (200, (2, true), "known to be committed")]
        {
            self.log(x + ENTRY_SIZE / 2, self.y, &[entry]);
            self.text(x + ENTRY_SIZE + 6, self.y, ALIGN_LEFT, meaning);
        }
        let width = self.lane_centre(self.lanes.len() - 1) + self.half_lane_width() + MARGIN;
        let height = self.y + LINE_HEIGHT + MARGIN;
        let Self { background, foreground, .. } = self;
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' width='{width}' height='{height}' \
             style='max-width:100%;height:auto' font-family='system-ui,sans-serif' font-size='13' text-anchor='middle' \
             fill='#1f2328'>\n\
             <title>{title}</title>\n\
             <rect width='{width}' height='{height}' rx='8' fill='#fff'/>\n\
             {background}{foreground}</svg>\n"
        )
    }

    /// The distance between the middles of two neighbouring lanes.
    const fn lane_spacing(&self) -> i32 {
        WIDTH / self.lanes.len() as i32
    }

    const fn half_lane_width(&self) -> i32 {
        self.lane_spacing() * 13 / 40
    }

    const fn lane_centre(&self, node: usize) -> i32 {
        MARGIN + self.half_lane_width() + self.lane_spacing() * node as i32
    }

    /// Ends the current colour of a lane at the current vertical position.
    fn end_colour(&mut self, node: usize) {
        let (x, width) = (self.lane_centre(node) - self.half_lane_width(), 2 * self.half_lane_width());
        let Lane { state: NodeState { colour, .. }, top } = &mut self.lanes[node];
        let height = self.y - *top;
        if height > 0 && !colour.is_empty() {
            let area = format!("x='{x}' y='{top}' width='{width}' height='{height}'");
            _ = writeln!(self.background, "<rect {area} fill='{colour}'/>");
        }
        *top = self.y;
    }

    fn text(&mut self, x: i32, y: i32, style: &str, text: &str) {
        _ = writeln!(self.foreground, "<text x='{x}' y='{}'{style}>{text}</text>", y + 15);
    }

    /// Draws a square for each entry, with its term. The squares of committed entries are dark.
    fn log(&mut self, middle: i32, y: i32, entries: &[Entry]) {
        let start = middle - ENTRY_SIZE * entries.len() as i32 / 2;
        for (x, (term, is_committed)) in (start..).step_by(ENTRY_SIZE as usize).zip(entries) {
            let (background, text_colour) =
                if *is_committed { ("#1f2328", "#fff") } else { ("#fff", "#1f2328") };
            let area = format!("x='{x}' y='{}' width='{ENTRY_SIZE}' height='{ENTRY_SIZE}'", y + 1);
            _ = writeln!(self.foreground, "<rect {area} fill='{background}' stroke='#57606a'/>");
            self.text(x + ENTRY_SIZE / 2, y, &format!(" fill='{text_colour}'"), &term.to_string());
        }
    }
}

/// The entries in `messages`. An entry that the leader has sent twice appears only once.
fn entries(messages: &[Message]) -> Vec<Entry> {
    let appends = messages.iter().filter_map(|message| match message {
        Message::AppendEntries(append) => Some(&append.blocks),
        _ => None,
    });
    let entries = appends.flatten().flat_map(Block::entries).map(|entry| (entry.id.index, entry.id.term));
    BTreeMap::from_iter(entries).into_values().map(|term| (term.0, false)).collect()
}

/// A short name of a message without entries.
const fn message_label(message: &Message) -> &'static str {
    match message {
        Message::RequestVote(request) if request.pre => "pre-vote?",
        Message::RequestVote(_) => "vote?",
        Message::RequestVoteResponse(response) => match (response.granted, response.pre) {
            (true, true) => "yes",
            (true, false) => "vote",
            (false, _) => "no",
        },
        Message::AppendEntriesResponse(response) => match response.outcome {
            AppendOutcome::Matched { .. } => "stored",
            AppendOutcome::Conflict { .. } | AppendOutcome::SnapshotLost { .. } => "no",
        },
        Message::Heartbeat(_) => "heartbeat",
        _ => kind(message),
    }
}
