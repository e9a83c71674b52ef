//! The kinds of faults, with the external programs and privileges that each kind needs.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::nemesis::{Fault, LONG_FAULT_DURATION, Nemesis, RESUME_TIMEOUT, Target};
use crate::sandbox;
use crate::testkit::programs;

/// A group of faults that are injected with the same external programs.
struct Group {
    title: &'static str,
    /// The programs that the faults need, with their Debian packages. If this list is not empty, the faults
    /// also need root privileges.
    tools: &'static [(&'static str, &'static str)],
    faults: &'static [Fault],
}

const fn fault(name: &'static str, help: &'static str, inject: fn(&mut Nemesis) -> Result<()>) -> Fault {
    Fault { name, help, inject, min_time_left: Duration::ZERO }
}

const fn long(fault: Fault) -> Fault {
    Fault { min_time_left: LONG_FAULT_DURATION, ..fault }
}

const fn until_writes_resume(fault: Fault) -> Fault {
    Fault { min_time_left: RESUME_TIMEOUT, ..fault }
}

static GROUPS: [Group; 6] = [
    Group {
        title: "processes",
        tools: &[],
        faults: &[
            fault("kill-leader", "Kill the leader", |n| n.kill(Target::Leader)),
            fault("kill-random", "Kill a member", |n| n.kill(Target::Any)),
            fault("kill-all", "Kill all members at once", Nemesis::kill_all),
            fault("term", "Stop a member with SIGTERM", Nemesis::stop),
            fault("pause-leader", "Freeze the leader for up to 5 s", |n| n.pause(Target::Leader)),
            fault("pause-follower", "Freeze a follower for up to 5 s", |n| n.pause(Target::Follower)),
            fault("flicker", "Freeze a member many times", Nemesis::freeze_repeatedly),
            fault("calm", "Inject no fault for 5 s", Nemesis::idle),
        ],
    },
    Group {
        title: "log output, each with an election and a restart",
        tools: &[],
        faults: &[
            fault("log-blocked", "A member logs to a full pipe", |n| n.block_logs(false)),
            fault("log-blocked-all", "All members log to full pipes", |n| n.block_logs(true)),
            fault("log-full", "A member logs to a full device", |n| n.fill_logs(false)),
            fault("log-full-all", "All members log to a full device", |n| n.fill_logs(true)),
        ],
    },
    Group {
        title: "members and their data",
        tools: &[],
        faults: &[
            fault("transfer", "Move leadership", Nemesis::transfer),
            fault("late-transfer", "Move leadership to a frozen member", Nemesis::transfer_to_frozen),
            fault("members", "Add a member, and remove one", |n| n.change_members(false)),
            fault("members-kill", "Kill a member during a membership change", |n| n.change_members(true)),
            fault("move", "Restart a member with another peer address", |n| n.move_members(false)),
            fault("move-all", "Restart all members with other peer addresses", |n| n.move_members(true)),
            fault("replace", "Delete the data of a member, and replace it", Nemesis::lose_data),
            fault("rot", "Flip a bit in a file of a stopped member", Nemesis::flip_bit),
        ],
    },
    Group {
        title: "networks",
        tools: &[("ip", "iproute2"), ("nft", "nftables")],
        faults: &[
            fault("part-leader", "Partition the leader from the other nodes", |n| {
                n.partition(Target::Leader)
            }),
            fault("part-random", "Partition a member from the other nodes", |n| n.partition(Target::Any)),
            fault(
                "part-oneway",
                "Cut one direction between a member and the others",
                Nemesis::partition_one_way,
            ),
            fault("part-bridge", "Cut the link between two members", Nemesis::cut_one_link),
            fault("unplug", "Partition a member from all nodes and clients", Nemesis::unplug),
            fault("lossy", "Drop some of the packets that a member receives", Nemesis::lose_packets),
            long(fault(
                "narrow",
                "Limit the links between nodes to 8 Mbit/s, and write 7 MB at once",
                Nemesis::throttle_links,
            )),
            until_writes_resume(fault(
                "proxy",
                "A TCP proxy between the members forgets flows",
                Nemesis::forget_flows,
            )),
            until_writes_resume(fault(
                "mtu",
                "A member loses its large peer packets",
                Nemesis::drop_large_packets,
            )),
            fault("compound", "Two faults that overlap", Nemesis::overlap),
        ],
    },
    Group {
        title: "syncs",
        tools: &[("strace", "strace")],
        faults: &[
            fault("fsync", "A member's fsyncs fail", Nemesis::fail_syncs),
            fault("slow-disk", "A member's fsyncs take up to 1.5 s longer", Nemesis::delay_syncs),
            long(fault("hang", "A majority's fsyncs hang for 14 s", Nemesis::hang_syncs)),
        ],
    },
    Group {
        title: "disks",
        tools: &[("mkfs.ext4", "e2fsprogs")],
        faults: &[
            fault("full", "Fill the disk of a member", |n| n.fill_disks(false)),
            fault("full-all", "Fill the disks of all members", |n| n.fill_disks(true)),
            fault("power", "Kill members and discard their unsynced writes", Nemesis::cut_power),
        ],
    },
];

impl Group {
    /// Lists the programs and privileges that these faults need but this machine lacks. Empty if nothing is
    /// missing.
    fn missing(&self) -> String {
        let absent = self.tools.iter().filter(|(program, _)| programs::find(program).is_none());
        let root = (!self.tools.is_empty() && !can_create_namespaces())
            .then_some("root, with the right to create namespaces");
        root.into_iter().chain(absent.map(|(_, package)| *package)).collect::<Vec<_>>().join(", ")
    }
}

impl Fault {
    pub(crate) fn parse(name: &str) -> Result<&'static Self, String> {
        let mut all = GROUPS.iter().flat_map(|group| group.faults);
        all.find(|fault| fault.name == name)
            .ok_or_else(|| "expected one of the faults that --help lists".to_owned())
    }

    fn group(&self) -> &'static Group {
        let has_self = |group: &&Group| group.faults.iter().any(|fault| fault.name == self.name);
        GROUPS.iter().find(has_self).expect("each fault has a group")
    }

    pub(crate) fn needs_root(&self) -> bool {
        !self.group().tools.is_empty()
    }

    pub(crate) fn needs(&self, program: &str) -> bool {
        self.group().tools.iter().any(|(tool, _)| *tool == program)
    }
}

/// Returns the faults for a run: the requested faults, or all faults that this machine supports if
/// none is requested.
///
/// # Errors
/// The machine lacks a program or a privilege that a requested fault needs.
pub(crate) fn choose(requested: &[&'static Fault]) -> Result<Vec<&'static Fault>> {
    for fault in requested {
        let missing = fault.group().missing();
        ensure!(missing.is_empty(), "--kinds {} needs {missing}", fault.name);
    }
    let mut chosen = requested.to_vec();
    for group in GROUPS.iter().filter(|_| requested.is_empty()) {
        match group.missing().as_str() {
            "" => chosen.extend(group.faults),
            missing if can_create_namespaces() => {
                eprintln!("SKIPPED: missing program: {missing} [faults of {}]", group.title)
            }
            missing => eprintln!("SKIPPED: this machine lacks {missing} [faults of {}]", group.title),
        }
    }
    if requested.is_empty() {
        skip_unless(can_limit_bandwidth, "narrow", "sch_htb, sch_tbf or cls_u32", &mut chosen);
        skip_unless(can_redirect, "proxy", "nft_nat or nft_reject", &mut chosen);
    }
    Ok(chosen)
}

/// Removes a fault from `chosen` if the kernel lacks its `modules`.
fn skip_unless(is_supported: fn() -> bool, name: &str, modules: &str, chosen: &mut Vec<&Fault>) {
    if chosen.iter().any(|fault| fault.name == name) && !is_supported() {
        eprintln!("SKIPPED: this machine lacks {modules} [the fault {name}]");
        chosen.retain(|fault| fault.name != name);
    }
}

pub(crate) fn help() -> String {
    let mut text = String::new();
    for Group { title, tools, faults } in &GROUPS {
        let packages: String = tools.iter().map(|(_, package)| format!(", {package}")).collect();
        let needs = if tools.is_empty() { String::new() } else { format!(" (need root{packages})") };
        _ = writeln!(text, "Faults of {title}{needs}:");
        faults.iter().for_each(|Fault { name, help, .. }| _ = writeln!(text, "  {name:15} {help}"));
    }
    text
}

fn can_limit_bandwidth() -> bool {
    succeeds_in_sandbox(
        "tc qdisc add dev lo root tbf rate 1mbit burst 16k latency 1s && tc qdisc replace dev lo root handle 1: htb \
         && tc filter add dev lo parent 1: u32 match u32 0 0 flowid 1:0",
    )
}

fn can_redirect() -> bool {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    succeeds_in_sandbox(&format!("nft '{}'", sandbox::diversion_rules(&[(address, address)])))
}

fn can_create_namespaces() -> bool {
    succeeds_in_sandbox("true")
}

fn succeeds_in_sandbox(script: &str) -> bool {
    let mut probe = Command::new("unshare");
    probe.args(["--mount", "--net", "sh", "-c", script]).stderr(Stdio::null());
    probe.status().is_ok_and(|status| status.success())
}
