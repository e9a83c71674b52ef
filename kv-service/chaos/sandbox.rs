//! Creates a network and a disk for each node, so that faults can affect them. This module requires
//! root.
//!
//! The program runs in its own network namespace and its own mount namespace. When the program ends
//! for any reason, the kernel removes both namespaces, with all networks and mounts in them.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::nodes::NODES;

/// The first three bytes of all IP addresses. Node 1 has the address 10.77.0.1.
pub(crate) const NETWORK: &str = "10.77.0";
/// The last byte of the IP address from which the clients connect.
pub(crate) const CLIENT_HOST: usize = 100;

/// The nftables rules of each node. They drop packets from the addresses in the set `cut`, and
/// packets that match a rule in the chain `loss`.
const RULES: &str = "table inet chaos { set cut { type ipv4_addr; }; chain loss { }; \
    chain in { type filter hook input priority 0; policy accept; ip saddr @cut drop; jump loss; }; }";

/// The chains for [`divert`]. The second sees packets after their addresses are translated.
const DIVERSION_CHAINS: &str = "table ip diversion { chain translate { type nat hook output priority -100; }; \
    chain direct { type filter hook output priority 0; }; }";

/// Starts this program again in new namespaces. Returns only if the start fails.
pub(crate) fn enter(with_network: bool) -> io::Error {
    let program = std::env::current_exe().unwrap_or_default();
    let mut command = Command::new("unshare");
    command.arg("--mount").args(with_network.then_some("--net")).arg(program);
    command.args(std::env::args_os().skip(1)).arg("--isolated").exec()
}

/// Creates a network namespace for each node. A bridge connects these namespaces with each other
/// and with the clients.
pub(crate) fn create_network() -> Result<()> {
    fs::create_dir_all("/run/netns").context("/run/netns")?;
    run("mount", ["-t", "tmpfs", "tmpfs", "/run/netns"])?;
    ip("link set lo up")?;
    ip("link add br0 type bridge")?;
    ip(&format!("addr add {NETWORK}.{CLIENT_HOST}/24 dev br0"))?;
    ip("link set br0 up")?;
    for node in 1..=NODES {
        ip(&format!("netns add n{node}"))?;
        ip(&format!("link add p{node} type veth peer name eth0 netns n{node}"))?;
        ip(&format!("link set p{node} master br0 up"))?;
        ip(&format!("-n n{node} addr add {NETWORK}.{node}/24 dev eth0"))?;
        ip(&format!("-n n{node} link set eth0 up"))?;
        ip(&format!("-n n{node} link set lo up"))?;
        run_nft(node - 1, RULES)?;
    }
    Ok(())
}

/// Returns the option with which `nsenter` enters the network namespace of a node.
pub(crate) fn netns_option(node: usize) -> String {
    format!("--net=/run/netns/n{}", node + 1)
}

pub(crate) fn run_nft(node: usize, rule: &str) -> Result<()> {
    run("nsenter", [&netns_option(node), "--", "nft", rule])
}

/// Sends a node's connections for the first address of each route to the second. Resets its direct connections.
pub(crate) fn divert(node: usize, routes: &[(SocketAddr, SocketAddr)]) -> Result<()> {
    run_nft(node, &diversion_rules(routes))
        .context("the `proxy` fault needs a kernel with nft_nat and nft_reject")
}

pub(crate) fn diversion_rules(routes: &[(SocketAddr, SocketAddr)]) -> String {
    let mut rules = vec![DIVERSION_CHAINS.to_owned()];
    for (from, to) in routes {
        let packets = format!("ip daddr {} tcp dport {}", from.ip(), from.port());
        rules.push(format!("add rule ip diversion translate {packets} dnat to {to}"));
        rules.push(format!("add rule ip diversion direct {packets} reject with tcp reset"));
    }
    rules.join("; ")
}

pub(crate) fn stop_diverting(node: usize) -> Result<()> {
    run_nft(node, "delete table ip diversion")
}

/// Limits the rate at which a node receives from the other nodes, like a router with a 100 ms queue. Client
/// traffic bypasses the limit.
pub(crate) fn limit_bandwidth(node: usize, bytes_per_second: usize) -> Result<()> {
    let port = format!("dev p{}", node + 1);
    // HTB only classifies. TBF sets the rate, because it splits offloaded segments into real packets.
    tc(&format!("qdisc add {port} root handle 1: htb default 1"))?;
    tc(&format!("class add {port} parent 1: classid 1:1 htb rate 1gbit quantum 1514"))?;
    tc(&format!("qdisc add {port} parent 1:1 tbf rate {bytes_per_second}bps burst 16k latency 100ms"))?;
    tc(&format!(
        "filter add {port} parent 1: protocol ip u32 match ip src {NETWORK}.{CLIENT_HOST} flowid 1:0"
    ))
}

pub(crate) fn restore_bandwidth(node: usize) -> Result<()> {
    tc(&format!("qdisc del dev p{} root", node + 1))
}

/// Creates an ext4 file system of `size` MiB in a file, and mounts it.
pub(crate) fn create_disk(directory: &Path, size: u64) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    let image = image(directory);
    let file = File::create(&image).with_context(|| image.display().to_string())?;
    file.set_len(size << 20).context("cannot create the disk of a node")?;
    run("mkfs.ext4", ["-q".as_ref(), "-m".as_ref(), "0".as_ref(), image.as_os_str()])?;
    mount(directory)
}

pub(crate) fn mount(directory: &Path) -> Result<()> {
    run("mount", ["-o".as_ref(), "loop".as_ref(), image(directory).as_os_str(), directory.as_os_str()])
}

/// Returns the path of the file that contains the disk of a node.
pub(crate) fn image(directory: &Path) -> PathBuf {
    directory.with_extension("img")
}

fn ip(arguments: &str) -> Result<()> {
    run("ip", arguments.split(' '))
}

fn tc(arguments: &str) -> Result<()> {
    run("tc", arguments.split(' '))
        .context("the `narrow` fault needs a kernel with sch_htb, sch_tbf and cls_u32")
}

/// Runs a program until it ends. Returns an error if the program fails.
pub(crate) fn run(program: &str, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Result<()> {
    let mut command = Command::new(program);
    let output = command.args(arguments).output().with_context(|| format!("cannot start {program}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {}", output.status, error.trim());
    Ok(())
}
