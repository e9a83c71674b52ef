//! A model of three machines, their files and their exports. It tracks which acknowledged writes each file contains,
//! which the planner cannot see.

use crate::membership::restored;
use crate::rollback::file::{Header, SnapshotInfo};
use crate::rollback::plan::{Action, LocalMember, Wal};
use crate::rollback::position::{Log, Member, NO_CLUSTER, Position, Receipt};

/// A set of machines, with one bit for each.
pub(super) type Machines = u8;
pub(super) const ALL: Machines = 0b111;

/// A set of acknowledged writes, with one bit for each.
pub(super) type Writes = u32;

pub(super) fn each(machines: Machines) -> impl Iterator<Item = usize> {
    (0..3).filter(move |at| machines & (1 << at) != 0)
}

pub(super) const fn is_quorum(machines: Machines, voters: Machines) -> bool {
    2 * (machines & voters).count_ones() > voters.count_ones()
}

/// Each machine has two peer URLs, and the cluster has recorded the first.
pub(super) fn url(at: usize, is_moved: bool) -> String {
    [["n1:2380", "n1:2390"], ["n2:2380", "n2:2390"], ["n3:2380", "n3:2390"]][at][usize::from(is_moved)]
        .to_owned()
}

fn name(at: usize) -> String {
    ["n1", "n2", "n3"][at].to_owned()
}

/// The etcd or kvd files on one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Files {
    cluster: u64,
    /// False between a takeover and the first entry from a kvd leader.
    has_joined: bool,
    term: u64,
    index: u64,
    pub(super) voters: Machines,
    pub(super) writes: Writes,
    /// Which members this one last reached at their second URL.
    seen_moved: [bool; 3],
}

impl Files {
    const fn new(cluster: u64, voters: Machines, writes: Writes) -> Self {
        let term = restored::TERM.0;
        Self { cluster, has_joined: true, term, index: 3, voters, writes, seen_moved: [false; 3] }
    }

    fn log(&self, own: usize) -> Log {
        let id = |at: usize| self.cluster << 2 | at as u64;
        let member = |at| Member {
            id: id(at),
            name: name(at),
            peer_urls: vec![url(at, false)],
            moved_to: self.seen_moved[at].then(|| url(at, true)),
            is_voter: true,
            was_voter: true,
        };
        let (cluster, members) = match self.has_joined {
            true => (self.cluster.into(), each(self.voters).map(member).collect()),
            false => (NO_CLUSTER, Vec::new()),
        };
        Log { cluster, member: id(own), term: self.term, index: self.index, members }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Export {
    etcd: Option<Files>,
    kvd: Option<Files>,
}

impl Export {
    fn position(&self, at: usize) -> Position {
        let log = |files: Files| files.log(at);
        Position { name: name(at), etcd: self.etcd.map(log), kvd: self.kvd.map(log) }
    }

    /// The snapshot's `revision` carries the set of writes, so that an installation can tell what it restores.
    pub(super) fn header(&self, at: usize) -> Header {
        let snapshot = self.kvd.map(|files| SnapshotInfo {
            bytes: 0,
            revision: files.writes.into(),
            digest: files.writes.to_string(),
            lost_passwords: Vec::new(),
        });
        Header { position: self.position(at), snapshot }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Machine {
    /// In place if `kvd` is `None`, and moved aside otherwise.
    pub(super) etcd: Files,
    kvd: Option<Files>,
    /// The token of the installed state, and the files that it replaced.
    receipt: Option<(u128, Files)>,
    is_unused: bool,
    is_fenced: bool,
    is_moved: bool,
}

impl Machine {
    /// Mirrors `local::examine`.
    fn examine(&self) -> Export {
        let may_have_served =
            self.kvd.is_some_and(|files| files.term > restored::TERM.0 || files.voters.count_ones() == 1);
        Export { etcd: (!may_have_served).then_some(self.etcd), kvd: self.kvd }
    }

    /// Mirrors `local::replaced_data`.
    fn replaced(&self) -> Option<Files> {
        self.receipt.filter(|_| self.is_unused && self.kvd.is_none()).map(|(_, files)| files)
    }

    pub(super) fn export(&self) -> Export {
        Export { kvd: self.kvd.or(self.replaced()), ..self.examine() }
    }

    pub(super) fn local(&self, at: usize) -> LocalMember {
        let position = self.examine().position(at);
        if self.kvd.is_some() {
            return LocalMember { position, receipt: None, is_unused: false, wal: Wal::Outdated };
        }
        let receipt = self.receipt.map(|(token, files)| Receipt {
            token: format!("kvd-{token:032x}"),
            replaced: Export { etcd: None, kvd: Some(files) }.position(at),
        });
        let wal = if self.is_fenced { Wal::Fenced } else { Wal::Open };
        LocalMember { position, receipt, is_unused: self.is_unused, wal }
    }

    /// The writes that this machine has acknowledged or replicated. A converted copy counts once it has served.
    pub(super) fn writes(&self) -> Writes {
        let own = self.replaced().or(self.examine().etcd).or(self.kvd);
        own.unwrap().writes
    }

    pub(super) fn after(mut self, action: &Action<'_>) -> Self {
        match action {
            Action::Nothing => return self,
            Action::LiftFence => {}
            Action::MoveBack => self.kvd = None,
            Action::Restore { state, .. } => {
                let token = u128::from_str_radix(state.token.strip_prefix("kvd-").unwrap(), 16).unwrap();
                let is_listed = |at: &usize| state.members.iter().any(|member| member.name == name(*at));
                let voters = each(ALL).filter(is_listed).map(|at| 1 << at).sum();
                self.receipt = Some((token, self.export().kvd.unwrap()));
                self.etcd = Files::new((token >> 68) as u64, voters, state.snapshot.revision as Writes);
                self.kvd = None;
                self.is_unused = true;
            }
        }
        Self { is_fenced: false, ..self }
    }

    fn current(&self) -> Files {
        self.kvd.unwrap_or(self.etcd)
    }

    fn current_mut(&mut self) -> &mut Files {
        self.kvd.as_mut().unwrap_or(&mut self.etcd)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) machines: [Machine; 3],
    /// The operator's copy of each machine's last export, however old.
    pub(super) exports: [Option<Export>; 3],
    pub(super) acknowledged: Writes,
    pub(super) was_forced: bool,
    /// For each machine that took part in the last write, whether it was at its second URL. Covers only kvd.
    pub(super) served_moved: [Option<bool>; 3],
    /// The leader, until it stops.
    leader: Option<usize>,
    last_cluster: u64,
}

impl World {
    /// An etcd cluster that has acknowledged one write.
    pub(super) const fn new() -> Self {
        let etcd = Files { term: 2, ..Files::new(1, ALL, 1) };
        let machine =
            Machine { etcd, kvd: None, receipt: None, is_unused: false, is_fenced: false, is_moved: false };
        Self {
            machines: [machine; 3],
            exports: [None; 3],
            acknowledged: 1,
            was_forced: false,
            served_moved: [None; 3],
            leader: None,
            last_cluster: 1,
        }
    }

    /// Runs the server that owns each machine's files, and acknowledges a write if the machines form a quorum.
    pub(super) fn serve(mut self, running: Machines) -> Option<Self> {
        let files = self.machines.map(|machine| machine.current());
        let elected = each(running).max_by_key(|at| (files[*at].term, files[*at].index))?;
        let incumbent = self.leader.filter(|at| running & (1 << at) != 0);
        let leader = incumbent.unwrap_or(elected);
        let mut log = files[leader];
        // A new kvd cluster needs all its voters.
        let needed = if log.has_joined { running } else { running | log.voters };
        let can_run = |at: usize| files[at].cluster == log.cluster && !self.machines[at].is_fenced;
        if !each(needed).all(can_run) || !is_quorum(running, log.voters) {
            return None;
        }
        let write = self.acknowledged + 1;
        self.acknowledged |= write;
        log.term += u64::from(incumbent.is_none());
        log.index += 1;
        log.writes |= write;
        self.leader = Some(leader);
        self.served_moved = [None; 3];
        let is_moved = self.machines.map(|machine| machine.is_moved);
        let knows = |at: usize, other: usize| files[at].seen_moved[other] == is_moved[other];
        for at in each(running) {
            let mut seen_moved = files[at].seen_moved;
            if self.machines[at].kvd.is_some() {
                self.served_moved[at] = Some(is_moved[at]);
                // Two followers connect only if one of them knows where the other is.
                for other in each(running & !(1 << at)) {
                    if at == leader || other == leader || knows(at, other) || knows(other, at) {
                        seen_moved[other] = is_moved[other];
                    }
                }
            } else {
                self.machines[at].is_unused = false;
            }
            *self.machines[at].current_mut() = Files { seen_moved, has_joined: true, ..log };
        }
        Some(self)
    }

    /// Restarts an etcd cluster with kvd. The takeover fences all voters, and stops when `swapped` have kvd's files.
    pub(super) fn restart(mut self, swapped: Machines) -> Option<Self> {
        let etcd = self.machines[each(swapped).next().unwrap_or(0)].etcd;
        let is_ready = |at: usize| self.machines[at].current().cluster == etcd.cluster;
        if !each(etcd.voters | swapped).all(is_ready) {
            return None;
        }
        let writes = each(etcd.voters).fold(0, |writes, at| writes | self.machines[at].etcd.writes);
        self.last_cluster += 1;
        let files = Files::new(self.last_cluster, etcd.voters, writes);
        for at in each(etcd.voters) {
            let is_swapped = swapped & (1 << at) != 0;
            self.machines[at].is_fenced = !is_swapped;
            self.machines[at].kvd = is_swapped.then_some(Files { has_joined: false, ..files });
        }
        // A sole voter creates its cluster at once.
        if swapped.count_ones() == 1 && swapped == etcd.voters {
            self.machines[each(swapped).next()?].kvd = Some(files);
        }
        Some(self.stopped())
    }

    /// Starts kvd with `--force-new-cluster`, and acknowledges a write.
    pub(super) fn force(mut self, at: usize) -> Option<Self> {
        self.last_cluster += 1;
        self.was_forced = true;
        let machine = &mut self.machines[at];
        machine.kvd = Some(Files::new(self.last_cluster, 1 << at, machine.current().writes));
        machine.is_fenced = false;
        self.stopped().serve(1 << at)
    }

    /// Gives a kvd node its other URL.
    pub(super) fn relocate(mut self, at: usize) -> Option<Self> {
        self.machines[at].kvd?;
        self.machines[at].is_moved ^= true;
        self.leader = self.leader.filter(|leader| *leader != at);
        Some(self)
    }

    pub(super) fn export(mut self, machines: Machines) -> Self {
        for at in each(machines) {
            self.exports[at] = Some(self.machines[at].export());
        }
        self.stopped()
    }

    pub(super) const fn stopped(self) -> Self {
        Self { leader: None, served_moved: [None; 3], ..self }
    }
}
