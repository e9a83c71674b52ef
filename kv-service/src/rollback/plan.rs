//! Chooses which exported state to roll back to, and how the local member installs it. Does no I/O.
//!
//! Invariant (no lost write): every write that kvd acknowledged is stored on a quorum, so the newest log in any quorum
//! contains them all [Raft §5.4.1]. If no log in a quorum contains an entry from a kvd leader, etcd's original files
//! are still current. If the cluster ran again after the export, a majority of members have newer logs and refuse to
//! install the stale exports, so etcd cannot form a quorum on the stale state.
//!
//! Invariant (one state): the cluster token, from which etcd derives its ids, is a hash of the chosen state. So members that
//! have installed different states never form one cluster.
//!
//! Invariant (no dead end): whichever steps the members have taken, a majority accepts fresh exports from all of them.
//! Only if two clusters may have served, as after `--force-new-cluster`, must the operator choose between them.
//! `refuse_split_brain` alone decides that. The module `enumeration` checks these invariants.

#[cfg(test)]
mod enumeration;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_128;

use super::file::{Header, SnapshotInfo};
use super::position::{Log, Member, Position, Receipt};

/// The state that all members roll back to.
#[derive(Debug)]
pub(super) enum Target<'a> {
    /// Each member returns to its original etcd files. Holds the newest of the members' etcd logs.
    Original(&'a Log),
    /// Each member restores the newest kvd state, converted to etcd's format.
    Converted(State<'a>),
}

#[derive(Debug)]
pub(super) struct State<'a> {
    /// The index of the export that has this state.
    pub(super) source: usize,
    pub(super) log: &'a Log,
    /// The log's members, at the URLs where they last served.
    pub(super) members: Vec<Member>,
    pub(super) snapshot: &'a SnapshotInfo,
    pub(super) token: String,
}

/// The member on which the command runs.
#[derive(Debug)]
pub(super) struct LocalMember {
    pub(super) position: Position,
    pub(super) receipt: Option<Receipt>,
    /// Whether etcd's files are unchanged since a rollback restored them.
    pub(super) is_unused: bool,
    pub(super) wal: Wal,
}

/// The state of the configured WAL directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wal {
    Open,
    /// A takeover (the migration from etcd to kvd) has blocked etcd from opening the WAL; see `takeover::fence`.
    Fenced,
    /// The WAL is permanently fenced (sealed) or empty, so it does not match the database in the `member` directory.
    Outdated,
}

#[derive(Debug)]
pub(super) enum Action<'a> {
    Nothing,
    /// Unblock etcd's WAL. The original etcd files are still in place.
    LiftFence,
    /// Restore the original etcd files, which the takeover moved aside.
    MoveBack,
    Restore {
        state: &'a State<'a>,
        member: &'a Member,
        replaced: &'a Position,
    },
}

/// The advice for a member that is at another step of the rollback than the exports (invariant `no dead end`).
const START_OVER: &str = "If etcd has already served on the other members, install the same exports as they \
    did. Otherwise, stop all members, export again on each in an empty directory, and install only those \
    exports everywhere. If that is refused too, run etcd on the others and replace this member: etcdctl \
    member remove for every refused member, then member add for one at a time, with empty data and WAL \
    directories";

#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0} and {1} belong to different clusters or migrations. {START_OVER}")]
    DifferentCluster(String, String),
    #[error(
        "{0} and {1} belong to different clusters or migrations. An export may be left from an earlier rollback, \
         so first stop all members, export again on each in an empty directory, and install only those exports. If \
         they are refused too, both may have acknowledged writes. Choose the cluster to keep, and install only its \
         exports, on its own members. Once etcd is running there, remove the other members if it still lists them, \
         and add them again with empty data and WAL directories"
    )]
    TwoServedClusters(String, String),
    #[error("{0} has two different exports: use only its latest one")]
    ConflictingExports(String),
    #[error(
        "the exports cover {found} of {voters} voters, but a majority is required: add exports from {missing}"
    )]
    NoMajority { found: usize, voters: usize, missing: String },
    #[error(
        "cannot roll back: none of the exported nodes has joined a kvd cluster, and some are missing etcd's \
         original files. Add the other members' exports. Alternatively, start kvd once on all members and export \
         again"
    )]
    NoCluster,
    #[error("{0} has run since the exports were made, or its log is newer than the exports. {START_OVER}")]
    NewerThanExports(String),
    #[error(
        "{0} is not a voter, so it cannot be rolled back. Roll back the other members, then add this member with \
         etcdctl member add and start it with empty data and WAL directories"
    )]
    NotVoter(String),
    #[error(
        "refusing to overwrite this member's etcd data, which may be newer than the exports. {START_OVER}"
    )]
    UsedByEtcd,
    #[error(
        "the WAL directory is older than etcd's database: check --wal-dir, or repeat the earlier kvd rollback \
         install"
    )]
    OutdatedWal,
}

type LogSelector = fn(&Position) -> Option<&Log>;
const ETCD: LogSelector = |position| position.etcd.as_ref();
const KVD: LogSelector = |position| position.kvd.as_ref();

/// Chooses the state to roll back to. The result is the same on every member, and for any order of the exports.
pub(super) fn choose(exports: &[Header]) -> Result<Target<'_>, Refusal> {
    let positions = || exports.iter().map(|export| &export.position);
    refuse_split_brain(&positions().collect::<Vec<_>>())?;
    let original = newest_of_quorum(exports, ETCD).map(|(_, log)| Target::Original(log));
    let etcd_clusters: BTreeSet<_> = positions().map(|position| Some(ETCD(position)?.cluster)).collect();
    let share_etcd_cluster = etcd_clusters.len() == 1 && !etcd_clusters.contains(&None);
    if share_etcd_cluster && !positions().all(Position::is_installed) {
        return original;
    }
    match (choose_converted(exports), original) {
        // A member exports no kvd log once etcd has used its installed state. A majority of such members keeps its
        // files.
        (Err(_), Ok(original)) => Ok(original),
        (converted, _) => converted,
    }
}

/// Refuses if two of the positions are in different clusters that may both have acknowledged writes. Every other
/// refusal may end in replacing a member, which would discard the writes that only its cluster has.
fn refuse_split_brain(positions: &[&Position]) -> Result<(), Refusal> {
    let known_in = |cluster: &Log| -> BTreeSet<u64> {
        let logs = positions.iter().flat_map(|position| position.logs());
        logs.filter(|log| log.is_in_cluster_of(cluster)).map(|log| log.member).collect()
    };
    for one in positions {
        for other in positions.iter().filter(|other| !one.shares_cluster_with(other)) {
            // Only an installation retires kvd's files, so being outnumbered does not make them obsolete.
            let is_outnumbered = match (&one.etcd, &one.kvd, &other.kvd) {
                (None, Some(own), Some(theirs)) => {
                    !theirs.members.is_empty() && known_in(theirs).len() >= known_in(own).len()
                }
                _ => false,
            };
            let has_own_quorum = other
                .logs()
                .any(|theirs| one.logs().any(|own| own.has_split_from(theirs, &known_in(theirs))));
            if is_outnumbered || has_own_quorum {
                return Err(Refusal::TwoServedClusters(one.to_string(), other.to_string()));
            }
        }
    }
    Ok(())
}

fn choose_converted(exports: &[Header]) -> Result<Target<'_>, Refusal> {
    let (source, log) = newest_of_quorum(exports, KVD)?;
    let snapshot = exports[source].snapshot.as_ref().ok_or(Refusal::NoCluster)?;
    let members = current_members(log, exports);
    let identity = (log.cluster, log.end(), &members, &snapshot.digest);
    let identity = serde_json::to_vec(&identity).expect("strings and numbers always serialize");
    let token = format!("kvd-{:032x}", xxh3_128(&identity));
    Ok(Target::Converted(State { source, log, members, snapshot, token }))
}

/// A node knows where it reached the other members, but not where they reached it. So each member's move comes from
/// the other log that is most likely the last leader's, because a leader reaches every member that serves.
fn current_members(newest: &Log, exports: &[Header]) -> Vec<Member> {
    let logs = || {
        let all = exports.iter().filter_map(|export| KVD(&export.position));
        all.filter(|log| log.cluster == newest.cluster)
    };
    // A leader cannot move within its term, so the other logs of that term agree on where it is.
    let may_have_led = |witness: &Log| {
        let others = logs().filter(|log| log.term == witness.term && log.member != witness.member);
        let places = others.filter_map(|log| Some(&log.find(witness.member)?.moved_to));
        places.collect::<BTreeSet<_>>().len() <= 1
    };
    let current = |member: &Member| {
        // A move no longer counts once `member update` has changed the URLs.
        let move_seen_by = |log: &Log| {
            let seen = log.find(member.id).filter(|seen| seen.peer_urls == member.peer_urls)?;
            seen.moved_to.clone()
        };
        // Only the member's own log shows that it went on serving after a witness had stopped. Otherwise a log that
        // has seen a move wins, because followers need not reach each other.
        let served_until = logs().find(|log| log.member == member.id).map(Log::end);
        let rank = |log: &&Log| {
            let witnessed = served_until.min(Some(log.end()));
            (log.term, may_have_led(log), witnessed, move_seen_by(log).is_some(), log.index, log.member)
        };
        let moved_to = logs().filter(|log| log.member != member.id).max_by_key(rank).and_then(move_seen_by);
        let peer_urls = moved_to.map_or_else(|| member.peer_urls.clone(), |url| vec![url]);
        Member { peer_urls, moved_to: None, ..member.clone() }
    };
    newest.members.iter().map(current).collect()
}

/// Finds the newest log of the cluster that most exports belong to.
fn newest_of_quorum(exports: &[Header], select_log: LogSelector) -> Result<(usize, &Log), Refusal> {
    let logs =
        || exports.iter().enumerate().filter_map(|(at, export)| Some((at, select_log(&export.position)?)));
    let exports_of = |cluster| logs().filter(|(_, log)| log.cluster == cluster).count();
    let (source, newest) = logs()
        .filter(|(_, log)| !log.members.is_empty())
        .max_by_key(|(_, log)| (exports_of(log.cluster), log.end(), log.member))
        .ok_or(Refusal::NoCluster)?;
    let source_position = &exports[source].position;
    let mut present = Vec::new();
    let mut outsider = None;
    for export in exports {
        let position = &export.position;
        // A member at another step of the rollback must not block a majority.
        let Some(log) = select_log(position).filter(|log| log.is_in_cluster_of(newest)) else {
            outsider = Some(position);
            continue;
        };
        if present.iter().any(|(member, earlier)| *member == log.member && *earlier != export) {
            return Err(Refusal::ConflictingExports(position.name.clone()));
        }
        present.push((log.member, export));
    }
    let joint_halves: [fn(&&Member) -> bool; 2] = [|member| member.is_voter, |member| member.was_voter];
    for is_voter in joint_halves {
        let voters = newest.members.iter().filter(is_voter);
        let (found, missing): (Vec<_>, Vec<_>) =
            voters.partition(|voter| present.iter().any(|(id, _)| *id == voter.id));
        if found.len() <= missing.len() {
            if let Some(outsider) = outsider {
                return Err(Refusal::DifferentCluster(outsider.to_string(), source_position.to_string()));
            }
            let names: Vec<_> = missing.into_iter().map(Member::etcd_name).collect();
            return Err(Refusal::NoMajority {
                found: found.len(),
                voters: found.len() + names.len(),
                missing: names.join(", "),
            });
        }
    }
    Ok((source, newest))
}

pub(super) fn action<'a>(
    target: &'a Target<'a>,
    exports: &[Header],
    local: &'a LocalMember,
) -> Result<Action<'a>, Refusal> {
    let action = match target {
        Target::Original(newest) => plan_return_to_original(newest, exports, local),
        Target::Converted(state) => plan_restore(state, exports, local),
    };
    if action.is_err() {
        // The local member's export may be missing or stale, so `choose` may not have seen its cluster.
        let mut positions = vec![&local.position];
        positions.extend(exports.iter().map(|export| &export.position));
        refuse_split_brain(&positions)?;
    }
    action
}

fn plan_return_to_original(
    newest: &Log,
    exports: &[Header],
    local: &LocalMember,
) -> Result<Action<'static>, Refusal> {
    let position = &local.position;
    if position.etcd.is_none() && exports.iter().all(|export| export.position != *position) {
        return Err(Refusal::NewerThanExports(position.to_string()));
    }
    let Some(log) = ETCD(position).filter(|log| log.is_in_cluster_of(newest)) else {
        let majority = format!("the exported majority (etcd cluster {:x})", newest.cluster);
        return Err(Refusal::DifferentCluster(position.to_string(), majority));
    };
    let has_migrated = position.kvd.is_some();
    // If the WAL is already unfenced, reinstalling is a no-op, so accept a log that etcd has extended since the export.
    if (has_migrated || local.wal != Wal::Open) && differs_from_export(log, exports, ETCD) {
        return Err(Refusal::NewerThanExports(position.to_string()));
    }
    if has_migrated {
        return Ok(Action::MoveBack);
    }
    if local.wal == Wal::Outdated { Err(Refusal::OutdatedWal) } else { Ok(Action::LiftFence) }
}

fn plan_restore<'a>(
    state: &'a State<'a>,
    exports: &[Header],
    local: &'a LocalMember,
) -> Result<Action<'a>, Refusal> {
    let replaced = match &local.receipt {
        Some(receipt) if receipt.token == state.token && local.wal == Wal::Open => {
            return Ok(Action::Nothing);
        }
        // kvd was started again, but cannot have served: this member has not switched to its files.
        Some(receipt) if receipt.token == state.token && local.wal == Wal::Fenced => {
            return Ok(Action::LiftFence);
        }
        Some(receipt) if local.is_unused => &receipt.replaced,
        _ => &local.position,
    };
    let log = replaced.kvd.as_ref().ok_or(Refusal::UsedByEtcd)?;
    if !log.is_in_cluster_of(state.log) {
        return Err(Refusal::DifferentCluster(
            replaced.to_string(),
            exports[state.source].position.to_string(),
        ));
    }
    if log.end() > state.log.end() || differs_from_export(log, exports, KVD) {
        return Err(Refusal::NewerThanExports(replaced.to_string()));
    }
    match state.members.iter().find(|member| member.id == log.member) {
        Some(member) if member.is_voter => Ok(Action::Restore { state, member, replaced }),
        _ => Err(Refusal::NotVoter(replaced.name.clone())),
    }
}

fn differs_from_export(local: &Log, exports: &[Header], select_log: LogSelector) -> bool {
    let mut logs = exports.iter().filter_map(|export| select_log(&export.position));
    logs.any(|log| log.member == local.member && log.end() != local.end())
}

impl State<'_> {
    /// The value of etcd's `--initial-cluster`.
    pub(super) fn initial_cluster(&self) -> String {
        let mut entries = Vec::new();
        for member in self.members.iter().filter(|member| member.is_voter) {
            entries.extend(member.peer_urls.iter().map(|url| format!("{}={url}", member.etcd_name())));
        }
        entries.sort();
        entries.join(",")
    }
}
