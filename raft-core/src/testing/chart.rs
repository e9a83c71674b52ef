//! Draws a simulation as an HTML page with a table: a row for each step, and a column for each node.
//!
//! If a step has changed the state of a node, the cell shows the new state. The colour of a cell shows the
//! role of the node.

#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use super::cluster::{Cluster, Setup, Violation, summary};
use super::replay::Player;
use super::rules::catch_panic;
use super::world::Recording;

/// The maximum number of steps on the page. The page shows only the last steps of a longer run.
const MAX_ROWS: usize = 400;

const STYLE: &str = "body{font:13px system-ui,sans-serif;margin:24px} table{border-collapse:collapse} \
td,th{border:1px solid #d0d7de;padding:4px 8px;text-align:left;vertical-align:top} th{position:sticky;top:0;background:#fff} \
.leader{background:#dafbe1} .candidate{background:#ffd8b5} .pre-candidate{background:#fff8c5} .down{background:#d0d7de} \
.violation{background:#ffebe9;padding:10px}";

/// Returns the HTML page for a recorded run. `violation` is the failure that ended the run, if any.
#[must_use]
pub fn draw(title: &str, setup: &Setup, recording: &Recording, violation: Option<&Violation>) -> String {
    let (mut rows, mut previous_states) = (String::new(), Vec::new());
    let hidden = recording.steps.len().saturating_sub(MAX_ROWS);
    let mut player = catch_panic(|| Player::new(setup.clone())).ok();
    for (number, step) in recording.steps.iter().enumerate() {
        let Some(player) = &mut player else { break };
        // Ignores a violation in the last step, so that the page also shows the state after that step.
        drop(catch_panic(|| player.play(step)));
        if number < hidden {
            continue;
        }
        let (time, step) = (step.at.as_nanos() as f64 / 1e6, step.to_string());
        let message =
            player.delivered.as_ref().map_or_else(String::new, |message| format!(" ({})", summary(message)));
        _ = write!(rows, "<tr><td>{time:.3} ms</td><td>{}</td>", escape(&(step + &message)));
        let nodes = states(&player.cluster);
        for (index, (role, state)) in nodes.iter().enumerate() {
            let is_same = previous_states.get(index).is_some_and(|(_, earlier)| earlier == state);
            let text = if is_same { String::new() } else { escape(state) };
            _ = write!(rows, "<td class=\"{role}\">{text}</td>");
        }
        previous_states = nodes;
    }
    let title = escape(title);
    let banner = violation.map_or_else(String::new, |violation| {
        let (what, rule) = (escape(&violation.to_string()), violation.rule);
        format!("<p class=\"violation\">{what}<br>Rule: {rule}</p>")
    });
    let headers: String = (1..=previous_states.len()).map(|node| format!("<th>Node {node}</th>")).collect();
    format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{title}</title><style>{STYLE}</style><h1>{title}</h1>{banner}\
         <table><tr><th>Time</th><th>Step</th>{headers}{rows}</table></html>\n"
    )
}

fn states(cluster: &Cluster) -> Vec<(String, String)> {
    let state = |index| {
        let node = cluster.node(index);
        let role = node.raft().map_or_else(|| "down".to_owned(), |raft| raft.role().to_string());
        (role, node.describe())
    };
    (0..cluster.node_count()).map(state).collect()
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
