//! Routine maintenance for `--silent`, performed as the manual describes. No step may leave an alarm behind.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::process::Signal;

use super::{Nemesis, Target};
use crate::cluster::Cluster;
use crate::false_alarms::{self, TARGET};
use crate::nodes::{name, names};
use crate::testkit::mock_bucket::{Behavior, MockBucket};
use crate::testkit::production::User;

/// The maximum gap between two stops or starts, in milliseconds. The values range from signalling all nodes at once to
/// typing each command by hand.
const SPACINGS: [u64; 4] = [1, 100, 600, 3000];

/// Longer than both the backup retention and the backup lag that raises an alarm.
const IDLE_TIME: Duration = Duration::from_secs(40);

const UPGRADE_TRIAL_ENV: &str = "KV_UPGRADE_TRIAL";

type Step = fn(&mut Routine) -> Result<()>;

const STEPS: [Step; 8] = [
    Routine::restart_all,
    Routine::restart_all,
    Routine::restart_one,
    Routine::relocate,
    Routine::replace,
    Routine::restore,
    Routine::upgrade_on_trial,
    Routine::idle,
];

struct Routine {
    nemesis: Nemesis,
    bucket: MockBucket,
    /// The number of acknowledged keys, which are named `key0`, `key1` and so on.
    keys: usize,
    /// Whether the members have left their first addresses.
    have_moved: bool,
    is_on_trial: bool,
}

/// Takes each step once, in random order, and repeats this until `time` has passed. Returns `true` if there was no
/// violation.
pub(crate) fn run(mut cluster: Cluster, seed: u64, time: Duration) -> Result<bool> {
    let bucket = MockBucket::start();
    cluster.base_commands_mut().for_each(|program| bucket.configure_env(program));
    let nemesis = Nemesis::new(cluster.bootstrap()?, seed);
    let mut routine = Routine { nemesis, bucket, keys: 0, have_moved: false, is_on_trial: false };
    let end = Instant::now() + time;
    let mut remaining = Vec::new();
    let mut steps = 0;
    routine.settle()?;
    while Instant::now() < end && routine.nemesis.cluster.violations.is_empty() {
        if remaining.is_empty() {
            remaining = STEPS.to_vec();
        }
        let step = remaining.swap_remove(routine.nemesis.random_index(remaining.len()));
        routine.randomize_bucket_latency();
        step(&mut routine)?;
        routine.settle()?;
        steps += 1;
    }
    let mut cluster = routine.nemesis.cluster;
    cluster.finish()?;
    match cluster.violations.len() {
        0 => println!("No violation: the cluster raised no alarm after any of {steps} steps"),
        _ => println!("{}", cluster.violations.join("\n\n")),
    }
    Ok(cluster.violations.is_empty())
}

impl Routine {
    const fn cluster(&mut self) -> &mut Cluster {
        &mut self.nemesis.cluster
    }

    fn members(&self) -> Vec<usize> {
        self.nemesis.cluster.members.clone()
    }

    fn checked_kvctl(&mut self, arguments: &[&str]) -> Result<String> {
        let output = self.cluster().start_kvctl_as(User::App, arguments)?.wait_with_output()?;
        if let Some(text) = false_alarms::failure_message(&format!("kvctl {}", arguments.join(" ")), &output)
        {
            self.cluster().record_violation(&text)?;
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Writes a key, checks the earlier keys, and waits until no alarm is active.
    fn settle(&mut self) -> Result<()> {
        self.cluster().leader()?;
        self.checked_kvctl(&["put", &format!("key{}", self.keys), "value"])?;
        self.keys += 1;
        let found = self.checked_kvctl(&["export", "--prefix", "key"])?.lines().count();
        if found != self.keys {
            let what = format!("the cluster has {found} of {} acknowledged keys", self.keys);
            self.cluster().record_violation(&what)?;
        }
        self.cluster().check_write_denied()?;
        let checks_age = !self.is_on_trial;
        false_alarms::settle(self.cluster(), checks_age)?;
        // Long enough for the last write to reach the bucket, and often for a mark (the backup's idle heartbeat).
        let time = self.nemesis.random_duration(6000, 11_000);
        false_alarms::require_no_alarms(self.cluster(), time, checks_age)
    }

    fn randomize_bucket_latency(&mut self) {
        let latency = Duration::from_millis(self.nemesis.pick(&[0, 50, 100]));
        self.cluster().log_event(format!("the bucket responds after {latency:?}"));
        self.bucket.set_rule(move |_| Behavior::Delayed(latency));
    }

    fn shuffled(&mut self, nodes: &[usize]) -> Vec<usize> {
        let mut left = nodes.to_vec();
        (0..nodes.len()).map(|_| left.swap_remove(self.nemesis.random_index(left.len()))).collect()
    }

    fn shut_down(&mut self, nodes: &[usize]) -> Result<()> {
        let mut order = self.shuffled(nodes);
        if self.nemesis.coin_flip() {
            let leader = self.cluster().leader()?;
            order.sort_by_key(|node| *node != leader);
        }
        let spacing = self.nemesis.pick(&SPACINGS);
        self.cluster().log_event(format!("shut down {}, up to {spacing} ms apart", names(&order)));
        for &node in &order {
            self.cluster().signal(node, Signal::TERM);
            sleep(self.nemesis.random_duration(0, spacing));
        }
        order.into_iter().try_for_each(|node| self.cluster().wait_for_exit(node))
    }

    fn start(&mut self, nodes: &[usize]) -> Result<()> {
        let spacing = self.nemesis.pick(&SPACINGS);
        for node in self.shuffled(nodes) {
            self.cluster().start(node)?;
            self.nemesis.wait_between(0, spacing)?;
        }
        Ok(())
    }

    fn restart_all(&mut self) -> Result<()> {
        self.shut_down(&self.members())?;
        false_alarms::require_intact_backup(self.cluster(), false)?;
        self.start(&self.members())
    }

    fn restart_one(&mut self) -> Result<()> {
        let (node, _) = self.nemesis.choose(Target::Any)?;
        self.shut_down(&[node])?;
        self.start(&[node])
    }

    /// Moves all members to other addresses, or back.
    fn relocate(&mut self) -> Result<()> {
        let members = self.members();
        self.shut_down(&members)?;
        let step = if self.have_moved { -1 } else { 1 };
        self.have_moved = !self.have_moved;
        self.cluster().log_event(format!("move the peer ports by {step}"));
        self.cluster().move_peers(&members, step);
        self.start(&members)?;
        for node in members {
            if self.cluster().is_etcd[node] {
                self.nemesis.update_peer_url(node)?;
            }
        }
        Ok(())
    }

    fn replace(&mut self) -> Result<()> {
        let (node, _) = self.nemesis.choose(Target::Any)?;
        self.shut_down(&[node])?;
        self.cluster().log_event(format!("replace {}", name(node)));
        self.nemesis.replace(node)
    }

    /// Restores the latest backed-up state on all members. The new cluster keeps the same backup target.
    fn restore(&mut self) -> Result<()> {
        let members = self.members();
        self.shut_down(&members)?;
        self.cluster().log_event("restore all members");
        for &node in &members {
            if let Some(text) =
                false_alarms::failure_message("restore", &self.cluster().restore(node, TARGET)?)
            {
                self.cluster().record_violation(&text)?;
            }
        }
        self.start(&members)
    }

    /// Starts with a restore, because a restored cluster has an earlier release's cluster version. Trial mode pins that
    /// version.
    fn upgrade_on_trial(&mut self) -> Result<()> {
        self.cluster().log_event("begin a trial upgrade");
        self.cluster().base_commands_mut().for_each(|program| _ = program.env(UPGRADE_TRIAL_ENV, "true"));
        self.is_on_trial = true;
        self.restore()?;
        self.settle()?;
        self.restart_one()?;
        self.settle()?;
        self.cluster().log_event("finish the trial upgrade");
        self.cluster().base_commands_mut().for_each(|program| _ = program.env_remove(UPGRADE_TRIAL_ENV));
        for node in self.members() {
            self.shut_down(&[node])?;
            self.start(&[node])?;
            self.cluster().settle()?;
        }
        self.is_on_trial = false;
        Ok(())
    }

    fn idle(&mut self) -> Result<()> {
        self.cluster().log_event("leave the cluster idle");
        false_alarms::require_no_alarms(self.cluster(), IDLE_TIME, true)
    }
}
