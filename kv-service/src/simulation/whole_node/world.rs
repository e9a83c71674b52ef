//! One run of the simulation. It has three phases: the cluster forms, the clients work under faults, and the clients
//! finish without faults.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use raft_core::testing::dice::Dice;
use tokio::task::JoinHandle;

use super::clients::{self, Role};
use super::ended_calls::EndedCalls;
use super::faults::{ActiveFault, Fault};
use super::ledger::{Ledger, Phase, Summary, Violation, require};
use super::machine::{Machine, TICK};
use super::network::{NODES, Network, client_address, peer_address};
use super::node::Node;
use super::scenario::Scenario;
use super::target::SimTarget;
use super::{backup, operator, preferred_leader, slow_links};
use crate::config::{BackupConfig, Config, Settings};

const FAULT_PHASE_DURATION: Duration = Duration::from_secs(16);

/// The timeout for each fault-free phase.
const TIMEOUT: Duration = Duration::from_secs(40);

/// How long the cluster may remain without a working leader after a fault.
const RECOVERY_TIME: Duration = Duration::from_secs(2);

pub(super) struct World {
    pub(super) scenario: &'static Scenario,
    pub(super) now: Duration,
    pub(super) dice: Dice,
    pub(super) network: Network,
    pub(super) nodes: Vec<Node>,
    pub(super) active_faults: Vec<ActiveFault>,
    pub(super) ledger: Rc<RefCell<Ledger>>,
    /// The machine that all clients run on.
    pub(super) clients: Machine,
    /// Present while the clients record all their calls in the ledger.
    pub(super) ended_calls: Option<EndedCalls>,
    recovered_at: Duration,
}

/// Returns a configuration that makes snapshots, compactions and log segment rollovers frequent.
fn config(node: usize, count: usize, mut dice: Dice) -> Config {
    let address = |text: String| text.parse().unwrap();
    let (client, peer, join) =
        (address(client_address(node)), address(peer_address(node)), (0..count).map(peer_address));
    let mut settings = Settings::new(format!("n{node}"), "/simulated/node", client, peer, join.map(address));
    settings.log_segment = (128 << 10).into();
    settings.snapshot_every = 16;
    settings.snapshot_bytes = dice.pick(&[1 << 10, 32 << 10, 1 << 20]).into();
    settings.log_retain = dice.pick(&[0, 4, 1000]);
    settings.history_size = dice.pick(&[4 << 10, 256 << 20, 256 << 20]).into();
    settings.history_age = dice.pick(&[Duration::from_secs(2), Duration::MAX, Duration::MAX]);
    Config::resolve(settings, None).unwrap()
}

impl World {
    pub(super) fn new(seed: u64, scenario: &'static Scenario) -> Self {
        kv_client::disable_jitter();
        let mut dice = Dice::new(seed, 0);
        let now = Duration::ZERO;
        let (count, latency) = (dice.pick(scenario.nodes), dice.pick(&[1, 1, 3]) * TICK);
        let network = Network::new(Dice::new(seed, 1), latency);
        let etcd_membership = scenario.clients.contains(&Role::Replace);
        let mut nodes: Vec<_> = (0..count)
            .map(|node| {
                Node::new(node, config(node, count, Dice::new(seed, 2)), etcd_membership, dice.next_u64())
            })
            .collect();
        nodes.iter_mut().for_each(|node| {
            (node.is_operated, node.is_off) = (scenario.deployment.is_some(), scenario.deployment.is_some())
        });
        let target = SimTarget::default();
        target.clock.set_true_time(now);
        for (number, node) in nodes.iter_mut().enumerate() {
            node.clock = target.clock.fork();
            node.target = target.for_node();
            node.config.backup = scenario.backup.map(|_| BackupConfig {
                target: "/simulated/target".into(),
                retention: backup::RETENTION,
                data_dir: node.config.dir.clone(),
            });
            node.config.membership.upgrade_trial = scenario.faults.contains(&Fault::FinishTrial);
            node.config.membership.is_preferred_leader =
                scenario.preference.is_some_and(|story| story.is_preferred(number));
            if scenario.clients.contains(&Role::Patient) || scenario.faults.contains(&Fault::SlowElection) {
                node.config.service.request_timeout = clients::PATIENT_TIMEOUT;
            }
            if let Some(load) = scenario.slow_links {
                load.configure(&mut node.config);
                // Cover untagged writes too, which depend on the leader's response.
                node.config.membership.upgrade_trial = seed.is_multiple_of(2);
            }
        }
        nodes.iter_mut().for_each(|node| node.start(&network, dice.next_u64(), now));
        let ledger = Rc::new(RefCell::new(Ledger::new(count, scenario.faults == [Fault::Transfer])));
        let clients = Machine::new(dice.next_u64(), now);
        Self {
            scenario,
            now,
            dice,
            network,
            nodes,
            active_faults: Vec::new(),
            ledger,
            clients,
            ended_calls: scenario.clients.contains(&Role::ImpatientWriter).then(EndedCalls::default),
            recovered_at: now,
        }
    }

    pub(super) fn run(mut self) -> Result<Summary, Violation> {
        if let Some(deployment) = self.scenario.deployment {
            operator::run(&mut self, deployment)?;
            return Ok(self.ledger.borrow().summary(self.network.trace()));
        }
        if let Some(environment) = self.scenario.backup {
            backup::run(&mut self, environment)?;
            return Ok(self.ledger.borrow().summary(self.network.trace()));
        }
        self.run_until("the cluster forms", |world| world.leader_term().is_some())?;
        if let Some(load) = self.scenario.slow_links {
            slow_links::run(&mut self, load)?;
            return Ok(self.ledger.borrow().summary(self.network.trace()));
        }
        if let Some(story) = self.scenario.preference {
            preferred_leader::run(&mut self, story)?;
            return Ok(self.ledger.borrow().summary(self.network.trace()));
        }
        let roles = self.scenario.clients;
        let start = |(number, role): (usize, &Role)| (*role, self.start_client(NODES + number, *role));
        let clients: Vec<_> = roles.iter().enumerate().map(start).collect();
        let (faults_end_at, mut fault_at) = (self.now + FAULT_PHASE_DURATION, self.now);
        while self.now < faults_end_at {
            if self.now >= fault_at {
                self.begin_fault();
                fault_at = self.now + self.dice.between(Duration::from_millis(300), Duration::from_secs(2));
            }
            self.step()?;
        }
        self.active_faults.iter_mut().for_each(|active| active.ends_at = faults_end_at);
        self.ledger.borrow_mut().phase = Phase::Healed;
        let writers = || clients.iter().filter(|(role, _)| *role != Role::Watch);
        self.run_until("the clients finish", |_| writers().all(|(_, task)| task.is_finished()))?;
        if self.ended_calls.is_some() {
            self.run_until("all permits return", Self::holds_no_resources)?;
            self.ended_calls = None;
        }
        let audit = self.start_client(NODES, Role::Audit);
        self.run_until("all members answer", |_| audit.is_finished())?;
        let revision = self.ledger.borrow().revision();
        self.ledger.borrow_mut().phase = Phase::Over { revision };
        self.run_until("the watches deliver all events", |_| {
            clients.iter().all(|(_, task)| task.is_finished())
        })?;
        Ok(self.ledger.borrow().summary(self.network.trace()))
    }

    pub(super) fn start_client(&mut self, host: usize, role: Role) -> JoinHandle<()> {
        let dice = Dice::new(self.dice.next_u64(), 0);
        self.clients.spawn(clients::run(
            role,
            host,
            self.network.connector(host),
            Rc::clone(&self.ledger),
            dice,
        ))
    }

    pub(super) fn run_until(
        &mut self,
        goal: &str,
        is_reached: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let deadline = self.now + TIMEOUT;
        while !is_reached(self) {
            require!(
                self.ledger.borrow(),
                self.now < deadline,
                "Progress",
                "expected that {goal} within {TIMEOUT:?}"
            );
            self.step()?;
        }
        Ok(())
    }

    /// The highest term of any running leader.
    fn leader_term(&self) -> Option<u64> {
        let observed = self.nodes.iter().filter_map(|node| Some(node.handle()?.observe()));
        observed.filter(|seen| seen.borrow().own_term_committed).map(|seen| seen.borrow().term.0).max()
    }

    pub(super) fn step(&mut self) -> Result<(), Violation> {
        self.step_by(TICK)
    }

    /// Advances the simulation by `time`. Use more than [`TICK`] only if the machines exchange no messages.
    pub(super) fn step_by(&mut self, time: Duration) -> Result<(), Violation> {
        self.now += time;
        let now = self.now;
        self.nodes[0].clock.set_true_time(now);
        if !self.active_faults.is_empty() {
            self.recovered_at = now + RECOVERY_TIME;
        }
        while let Some(at) = self.active_faults.iter().position(|active| active.ends_at <= now) {
            let active = self.active_faults.remove(at);
            self.end_fault(active);
        }
        self.wipe_if_requested();
        self.network.deliver(now);
        let mut ledger = self.ledger.borrow_mut();
        ledger.tick(now, self.leader_term(), now >= self.recovered_at);
        self.nodes.iter_mut().for_each(|node| node.step(now, &mut self.dice, &mut ledger));
        drop(ledger);
        self.check_ended_calls();
        self.clients.run(now);
        self.ledger.borrow().result()
    }
}
