//! The simulation scenarios. A seed selects a scenario and determines every random choice in it.
//!
//! A number in a scenario name refers to an etcd bug listed in etcd's `tests/robustness/README.md`. The scenario uses the
//! faults and clients that trigger that bug. Bug #20271 involves pages of etcd's database file, which has no equivalent
//! here, so its scenario interrupts snapshot installation instead.

use super::backup::Environment;
use super::clients::Role::{self, *};
use super::faults::Fault::{self, *};
use super::network::NODES;
use super::operator::{Deployment, OperatorBehaviour};
use super::preferred_leader::Story;
use super::slow_links::Load;

pub(super) struct Scenario {
    pub(super) name: &'static str,
    /// The cluster sizes to choose from.
    pub(super) nodes: &'static [usize],
    pub(super) faults: &'static [Fault],
    pub(super) clients: &'static [Role],
    /// If set, a simulated operator makes random changes to this deployment, and `clients` is unused.
    pub(super) deployment: Option<Deployment>,
    /// If set, the cluster runs a continuous backup.
    pub(super) backup: Option<Environment>,
    /// If set, this load runs over slow links, and `clients` is unused.
    pub(super) slow_links: Option<Load>,
    /// If set, this happens to a cluster with a preferred leader, and `clients` is unused.
    pub(super) preference: Option<Story>,
}

const ALL_FAULTS: &[Fault] = &[
    Kill,
    LosePower,
    LoseAllPower,
    Restart,
    Pause,
    Isolate,
    CutOneWay,
    Reset,
    HangDisk,
    FillDisk,
    SlowClient,
    Transfer,
    Snapshot,
];

const fn three_node(name: &'static str, faults: &'static [Fault], clients: &'static [Role]) -> Scenario {
    Scenario {
        name,
        nodes: &[3],
        faults,
        clients,
        deployment: None,
        backup: None,
        slow_links: None,
        preference: None,
    }
}

const fn with_operator(name: &'static str, etcd_membership: bool, uses_hostnames: bool) -> Scenario {
    let faults = &[Kill, LosePower, Restart, Pause, Isolate, CutOneWay, Reset, HangDisk, Transfer, Snapshot];
    Scenario {
        name,
        nodes: &[NODES],
        faults,
        clients: &[],
        deployment: Some(Deployment {
            etcd_membership,
            uses_hostnames,
            behaviour: OperatorBehaviour::Careless,
        }),
        backup: None,
        slow_links: None,
        preference: None,
    }
}

const fn with_backup(name: &'static str, nodes: &'static [usize], environment: Environment) -> Scenario {
    let faults = &[
        Kill,
        LosePower,
        LoseAllPower,
        Restart,
        Restart,
        Pause,
        Isolate,
        HangDisk,
        SlowJobs,
        Transfer,
        Snapshot,
    ];
    Scenario {
        name,
        nodes,
        faults,
        clients: &[],
        deployment: None,
        backup: Some(environment),
        slow_links: None,
        preference: None,
    }
}

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "all faults and clients",
        nodes: &[3, 3, 5],
        faults: ALL_FAULTS,
        clients: &[Keys, Native, Watch, Renew, Lock, Lock, Compact, Monotonic],
        deployment: None,
        backup: None,
        slow_links: None,
        preference: None,
    },
    three_node("leases under all faults", ALL_FAULTS, &[Renew, Renew, Abandon]),
    three_node("leases under changing leaders", &[Transfer], &[Renew, Abandon, PatientReader]),
    three_node("leases on isolated leaders", &[Isolate, Pause, Reset], &[Renew, Renew]),
    three_node("locks under all faults", ALL_FAULTS, &[Lock, Lock, Lock, Compact]),
    three_node("locks on paused nodes", &[Pause, SlowClient, Transfer], &[Lock, Lock, Lock]),
    three_node("native clients", ALL_FAULTS, &[Native, Native, Compact]),
    three_node("long revisions and slow clients", &[SlowClient, Reset, Transfer], &[Bulk, Watch, Compact]),
    Scenario {
        name: "a removed member",
        nodes: &[3, 4],
        faults: &[Pause, Reset, Transfer, Kill],
        clients: &[Keys, Watch, Watch, Renew, Remove, Monotonic],
        deployment: None,
        backup: None,
        slow_links: None,
        preference: None,
    },
    three_node(
        "#13766 crashes under load",
        &[Kill, LosePower, LoseAllPower],
        &[Keys, Keys, Keys, Watch, Monotonic],
    ),
    Scenario {
        name: "#14370 crashes of a single node",
        nodes: &[1],
        faults: &[Kill, LosePower, HangDisk],
        clients: &[Keys, Keys, Native, Watch, Lock, Monotonic],
        deployment: None,
        backup: None,
        slow_links: None,
        preference: None,
    },
    three_node(
        "#14571 a member learns of authentication from a snapshot",
        &[Isolate, Snapshot, Kill],
        &[EnableAuth],
    ),
    three_node("#14685 crashes during defragmentation", &[LosePower, Snapshot], &[Keys, Compact, Watch]),
    three_node(
        "#15220 progress reports, #20221 watches of future revisions",
        &[HangDisk, Isolate, Reset],
        &[Keys, Watch, Watch],
    ),
    three_node(
        "#15271 watches after a partition",
        &[Isolate, CutOneWay, Snapshot],
        &[Keys, Keys, Watch, Watch],
    ),
    three_node("#17247 repeated events, #17529 starved streams", &[SlowClient, Reset], &[Keys, Bulk, Watch]),
    three_node("#17780 crashes during compaction", &[LosePower, LoseAllPower, Kill], &[Keys, Compact, Watch]),
    three_node(
        "#18089 #19179 compaction at a deletion, #18667 compacted reads in writes",
        &[Reset, Transfer],
        &[Keys, Compact, Watch, Watch],
    ),
    three_node(
        "#18055 two snapshots in a row, #20271 crashes during their installation",
        &[Isolate, Pause, Snapshot, HangDisk, LosePower],
        &[Keys, Keys, Watch, Monotonic],
    ),
    three_node("#20418 reads on paused nodes", &[Pause, HangDisk, Isolate, Reset], &[Keys, Keys, Keys]),
    three_node(
        "reads and renewals beside long commands",
        &[SlowJobs, SlowJobs, SlowJobs, Transfer],
        &[LongCommand, LongCommand, Keys, Renew, Watch],
    ),
    three_node(
        "a wiped member is added again in etcd's order",
        &[Kill, LosePower, Isolate, Reset, Transfer, Snapshot],
        &[Keys, Replace, Monotonic],
    ),
    with_operator("an operator of kvd run, with IP addresses", false, false),
    with_operator("an operator of kvd run, with host names", false, true),
    with_operator("an operator of kvd etcd, with IP addresses", true, false),
    with_operator("an operator of kvd etcd, with host names", true, true),
    with_backup("a continuous backup with correct clocks", &[1, 3], Environment::CorrectClocks),
    with_backup("a continuous backup with wrong clocks", &[1, 3], Environment::WrongClocks),
    with_backup("a continuous backup beside a second cluster", &[1], Environment::SecondCluster),
    Scenario {
        nodes: &[3, 3, 5],
        ..three_node(
            "exactly once across leader changes",
            &[Kill, LosePower, Pause, Isolate, CutOneWay, Reset, HangDisk, Transfer, Snapshot],
            &[Patient, Patient, Patient, Watch],
        )
    },
    three_node(
        "exactly once across the version switch",
        &[Kill, Pause, Isolate, Reset, Snapshot, FinishTrial],
        &[Patient, Patient, Patient],
    ),
    three_node("reads during slow elections", &[SlowElection], &[PatientReader, PatientReader]),
    three_node("reads during blocked elections", &[BlockedElection], &[PromptReader, PromptReader]),
    three_node("refused writes on broken connections", &[Reset], &[Refused, Refused, Refused]),
    three_node(
        "ended calls under faults",
        &[Isolate, Isolate, Isolate, CutOneWay, Reset, Pause, HangDisk, Restart, Kill, Transfer],
        &[ImpatientWriter, ImpatientCandidate, ImpatientCandidate, ImpatientCandidate],
    ),
    three_node(
        "ended calls under changing leaders",
        &[Transfer],
        &[ImpatientWriter, ImpatientCandidate, ImpatientCandidate, ImpatientCandidate],
    ),
];

const fn on_slow_links(name: &'static str, load: Load) -> Scenario {
    Scenario { slow_links: Some(load), ..three_node(name, &[], &[]) }
}

/// These scenarios transfer megabytes of data, so they run separately with fewer seeds.
pub(super) const SLOW_LINK_SCENARIOS: &[Scenario] = &[
    on_slow_links("slow links: a burst at the leader", Load::BurstAtLeader),
    on_slow_links("slow links: a burst at a follower", Load::BurstAtFollower),
    on_slow_links("slow links: a follower misses heartbeats", Load::MissedHeartbeats),
    on_slow_links("slow links: a client uploads", Load::SlowUpload),
    on_slow_links("slow links: a distant client", Load::DistantClient),
];

const fn with_preference(name: &'static str, story: Story) -> Scenario {
    Scenario { preference: Some(story), ..three_node(name, &[], &[]) }
}

/// These scenarios last for minutes, so they run separately with fewer seeds.
pub(super) const PREFERENCE_SCENARIOS: &[Scenario] = &[
    with_preference("preferred leader: restarts", Story::Restart),
    with_preference("preferred leader: a rolling restart of two", Story::RollingRestart),
    with_preference("preferred leader: a slow disk", Story::SlowDisk),
    with_preference("preferred leader: a flapping link", Story::FlappingLink),
    with_preference("preferred leader: a crash loop", Story::CrashLoop),
    with_preference("preferred leader: an unfit member", Story::Unfit),
];

const fn silent(
    name: &'static str,
    etcd_membership: bool,
    uses_hostnames: bool,
    behaviour: OperatorBehaviour,
) -> Scenario {
    Scenario {
        nodes: &[NODES],
        deployment: Some(Deployment { etcd_membership, uses_hostnames, behaviour }),
        backup: Some(Environment::CorrectClocks),
        ..three_node(name, &[], &[])
    }
}

/// Scenarios without faults or operator mistakes, in which any alarm is a false alarm.
pub(super) const SILENT_SCENARIOS: &[Scenario] = &[
    silent("silence: kvd run, with IP addresses", false, false, OperatorBehaviour::Correct),
    silent("silence: kvd run, with host names", false, true, OperatorBehaviour::Correct),
    silent("silence: kvd etcd, with IP addresses", true, false, OperatorBehaviour::Correct),
    silent("silence: kvd etcd, with host names", true, true, OperatorBehaviour::Correct),
];

/// Run separately, because one seed takes as long as dozens of seeds of the other scenarios.
pub(super) const IDLE_SCENARIOS: &[Scenario] =
    &[silent("silence: idle days", false, false, OperatorBehaviour::Absent)];

impl Scenario {
    pub(super) const fn for_seed(seed: u64, scenarios: &'static [Self]) -> &'static Self {
        &scenarios[seed as usize % scenarios.len()]
    }
}
