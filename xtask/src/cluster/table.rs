//! Prints the nodes of the local cluster as a table.

use comfy_table::{Table, presets};

use super::{Cluster, ClusterStatus, Node, NodeStatus};
use crate::command::display_path;

/// Renders one line per node. `status` is `None` if no node is running.
pub(crate) fn render(cluster: &Cluster, status: Option<&ClusterStatus>) -> String {
    let header = [
        "NODE",
        "ROLE",
        "CLIENT ADDRESS",
        "PEER ADDRESS",
        "TERM",
        "COMMIT",
        "APPLIED",
        "PID",
        "DATA DIRECTORY",
        "LOG FILE",
    ];
    let rows = cluster
        .nodes
        .iter()
        .map(|node| row(node, status.and_then(|status| status.node(&node.client_address))));
    columns(header, rows)
}

/// Renders aligned columns without borders, which `cut` and `grep` can process.
pub(crate) fn columns<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    for row in rows {
        table.add_row(row);
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

fn row(node: &Node, status: Option<&NodeStatus>) -> [String; 10] {
    let response = status.filter(|status| status.reachable && node.is_running());
    let number = |field: fn(&NodeStatus) -> Option<u64>| {
        response.and_then(field).map_or_else(|| "-".to_owned(), |number| number.to_string())
    };
    [
        node.name.clone(),
        role(node, response),
        node.client_address.clone(),
        node.peer_address.clone(),
        number(|response| response.term),
        number(|response| response.commit_index),
        number(|response| response.applied_index),
        node.live_process().map_or_else(|| "-".to_owned(), |process| process.pid.to_string()),
        display_path(&node.data_dir),
        display_path(&node.log_file),
    ]
}

/// The node's role, or the reason why it is unknown.
fn role(node: &Node, response: Option<&NodeStatus>) -> String {
    match (node.live_process(), response) {
        (None, _) => "down".to_owned(),
        (Some(process), _) if process.is_frozen() => "frozen".to_owned(),
        (Some(_), None) => "no answer".to_owned(),
        (Some(_), Some(response)) => response.role.clone().unwrap_or_else(|| "unknown".to_owned()),
    }
}
