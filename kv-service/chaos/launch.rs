//! Decides which nodes run as `kvd etcd`, and builds their command lines.

use std::process::Command;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::nodes::NODES;
use crate::testkit::node::{Node, wrap};
use crate::testkit::production::Production;

const METRICS_PORT: u16 = 7001;

/// The commands with which the nodes run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Commands {
    Mixed,
    Run,
    Etcd,
}

impl Commands {
    /// Whether each node runs as `kvd etcd`. A mixed cluster has both commands among its first three members.
    pub(crate) fn etcd_nodes(self, seed: u64) -> [bool; NODES] {
        std::array::from_fn(|node| match self {
            Self::Mixed => (node as u64 / 2) % 2 != seed % 2,
            Self::Run => false,
            Self::Etcd => true,
        })
    }

    /// Sets a node's flags for `kvd run` or `kvd etcd`. `tuning` holds `kvd run` flags with their values, which `kvd
    /// etcd` receives as environment variables.
    pub(crate) fn configure(self, node: &mut Node, is_etcd: bool, tuning: &[&str]) {
        if is_etcd {
            for pair in tuning.chunks(2) {
                let name = pair[0].trim_start_matches('-').replace('-', "_").to_uppercase();
                node.program.env(format!("KV_{name}"), pair[1]);
            }
        } else {
            node.add_flags(tuning);
        }
        if self != Self::Mixed {
            return;
        }
        // These settings must be equal on all members, but the two commands have different defaults.
        if is_etcd {
            node.add_flags(&["--election-timeout", "500"]);
        } else {
            node.add_flags(&["--cluster-token", "etcd-cluster", "--quota", "2GiB", "--token-ttl", "5m"]);
            node.add_flags(&["--bcrypt-cost", "10"]);
        }
    }

    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("no value is hidden").get_name().to_owned()
    }
}

/// Gives a node the production configuration, and returns the address for its probes.
///
/// As under kubeadm, probes use a plaintext metrics port. At their rate, TLS handshakes would take a whole core in
/// a test build.
pub(crate) fn configure_production(
    node: &mut Node,
    is_etcd: bool,
    production: &Production,
) -> Result<String> {
    let (host, _port) = node.client.rsplit_once(':').context("a client address has no port")?;
    let metrics = format!("{host}:{METRICS_PORT}");
    if is_etcd {
        production.configure_etcd(node)?;
        node.add_flags(&["--listen-metrics-urls", &url("http", &metrics)]);
    } else {
        production.configure(node)?;
        node.add_flags(&["--listen-metrics", &url("http", &metrics)]);
    }
    Ok(metrics)
}

pub(crate) fn url(scheme: &str, address: &str) -> String {
    format!("{scheme}://{address}")
}

pub(crate) fn etcd_command(node: &Node, initial_members: &[&Node], scheme: &str, is_new: bool) -> Command {
    let client = url(scheme, &node.client);
    let peer = url(scheme, &node.peer);
    let mut command = wrap(Command::new("env"), &node.program);
    command.args(["etcd", "--name", &node.name, "--data-dir"]).arg(&node.dir);
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &initial_cluster(initial_members, scheme)]);
    command.args(["--initial-cluster-state", if is_new { "existing" } else { "new" }]).args(&node.flags);
    command
}

/// Returns the command with which each of the `initial_members` nodes restores the same backup.
pub(crate) fn restore_command(node: &Node, initial_members: &[&Node], scheme: &str, source: &str) -> Command {
    let mut command = wrap(Command::new("env"), &node.program);
    command.args(["snapshot", "restore", source, "--name", &node.name, "--data-dir"]).arg(&node.dir);
    command.args(["--initial-advertise-peer-urls", &url(scheme, &node.peer)]);
    command.args(["--initial-cluster", &initial_cluster(initial_members, scheme)]);
    command.args(["--bump-revision", "1000000000", "--mark-compacted"]);
    command
}

fn initial_cluster(initial_members: &[&Node], scheme: &str) -> String {
    let members: Vec<_> =
        initial_members.iter().map(|node| format!("{}={}", node.name, url(scheme, &node.peer))).collect();
    members.join(",")
}
