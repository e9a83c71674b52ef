//! Tests that a misbehaving client cannot harm other clients. Its traffic is called *noise*. No faults are injected, so
//! only the noise can cause an election.
//!
//! Each round starts a new cluster and runs one phase per kind of noise (see `kinds`). Meanwhile, well-behaved `quiet`
//! clients write and renew short leases, and `memory` samples the nodes' memory use. TLS is off because the noise opens
//! thousands of connections. There is no memory limit, because a limit would hide a node that exceeds its request
//! budget.

mod kinds;
mod memory;
mod quiet;

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use kv_client::command::{AccessChange, ROOT, Secret};
use kv_client::protocol::Credentials;
use tokio::runtime::{Builder, Handle};

pub(crate) use kinds::Kind;

use crate::cluster::Cluster;
use crate::judge::judge_noise;
use crate::launch::Commands;
use crate::nodes::name;
use crate::phase::{MIB, Memory, Phase};
use crate::testkit::noise::{Noise, raise_descriptor_limit};
use kinds::{NoiseGenerator, Scale};
use memory::Sampler;
use quiet::QuietClients;

pub(crate) struct Plan {
    /// The kinds to run, or none for all kinds.
    pub(crate) kinds: Vec<Kind>,
    pub(crate) rounds: u64,
    /// The size of the noise, in percent of its full size.
    pub(crate) percent: u64,
    pub(crate) seed: u64,
}

impl Plan {
    /// Runs all rounds. Returns their phases and violations.
    pub(crate) fn run(
        &self,
        dir: &Path,
        network: &str,
        runtime: &Handle,
    ) -> Result<(Vec<Phase>, Vec<String>)> {
        let descriptors = raise_descriptor_limit().context("cannot raise the open file limit")?;
        let scale = Scale { percent: self.percent as usize, descriptors: descriptors as usize };
        let (mut phases, mut violations) = (Vec::new(), Vec::new());
        for number in 0..self.rounds {
            let budget = format!("{}MiB", scale.budget_mib());
            let flags = ["--request-memory", &budget];
            let directory = dir.join(format!("noise-{}", number + 1));
            let cluster = Cluster::prepare(
                directory,
                network,
                &flags,
                None,
                Commands::Run,
                self.seed,
                runtime.clone(),
            )?
            .bootstrap()?;
            // Four rounds send the noise to a leader and to a follower, each with and without client threads.
            let target = (self.seed % 2 + number / 2) as usize % 2;
            let leader = if number.is_multiple_of(2) { target } else { 2 };
            let mut round = Round::new(cluster, runtime, scale, target, leader)?;
            for kind in Kind::all().filter(|kind| self.kinds.is_empty() || self.kinds.contains(kind)) {
                let phase = round.run(kind)?;
                round.cluster.log_event(format!("noise {phase}"));
                violations.extend(judge_noise(&phase));
                phases.push(phase);
                if round.has_lost_node {
                    break;
                }
            }
            violations.extend(round.finish()?);
        }
        Ok((phases, violations))
    }
}

struct Round<'a> {
    cluster: Cluster,
    runtime: &'a Handle,
    stage: NoiseGenerator,
    /// The node that receives the noise.
    target: usize,
    /// The highest term at the end of the previous phase.
    term: u64,
    memory: Vec<Memory>,
    has_lost_node: bool,
}

impl<'a> Round<'a> {
    fn new(
        mut cluster: Cluster,
        runtime: &'a Handle,
        scale: Scale,
        target: usize,
        leader: usize,
    ) -> Result<Self> {
        cluster.settle()?;
        let client = cluster.shared.client(0, quiet::REQUEST_TIMEOUT);
        let term = runtime.block_on(async {
            let address = cluster.client_address(leader);
            Noise::new(&address, quiet::REQUEST_TIMEOUT).put_large().await?;
            let id = u64::from_str_radix(&client.status(&address).await?.node_id, 16)?;
            client.move_leader(Some(id)).await?;
            anyhow::Ok(client.put(quiet::KEY, "").await?.term)
        });
        let term = term.context("cannot prepare the cluster for the noise")?;
        let memory = cluster.members.iter().map(|node| Memory {
            idle: cluster.pid(*node).and_then(memory::resident).unwrap_or(0),
            budget: scale.budget_mib() as u64 * MIB,
            ..Memory::default()
        });
        let (memory, stage) = (memory.collect(), NoiseGenerator::new(scale));
        Ok(Self { cluster, runtime, stage, target, term, memory, has_lost_node: false })
    }

    fn run(&mut self, kind: Kind) -> Result<Phase> {
        let role = if self.cluster.leader()? == self.target { "leader" } else { "follower" };
        let target = format!("{} ({role})", name(self.target));
        let mut phase = Phase { kind: kind.name(), target, transfers: kind.transfers(), ..Phase::default() };
        let processes = self.cluster.members.iter().filter_map(|node| self.cluster.pid(*node));
        let (began, sampler) = (Instant::now(), Sampler::start(processes.collect()));
        if let Err(error) = self.observe(kind, &mut phase) {
            phase.failures.push(format!("{error:#}"));
        }
        for (node, sample) in sampler.stop().into_iter().enumerate() {
            self.memory[node].peak = sample.peak;
            if let Some(end) = sample.exit_reason {
                phase.failures.push(format!("{} {end}", name(node)));
                self.has_lost_node = true;
            }
        }
        Ok(Phase { duration: began.elapsed(), memory: self.memory.clone(), ..phase })
    }

    /// Sends the noise while the quiet clients run.
    fn observe(&mut self, kind: Kind, phase: &mut Phase) -> Result<()> {
        let addresses: Vec<_> =
            self.cluster.members.iter().map(|node| self.cluster.client_address(*node)).collect();
        let credentials = (kind == Kind::WrongPasswords).then(|| self.enable_authentication()).transpose()?;
        let quiet =
            self.runtime.block_on(QuietClients::start(&addresses, credentials.as_ref(), kind.lease_ttl()))?;

        // The noise has its own runtime on this thread, so that it cannot delay the tasks of the quiet clients.
        let noise_runtime = Builder::new_current_thread().enable_all().build()?;
        let noise = Noise::new(&addresses[self.target], self.stage.scale.timeout_for(kind));
        let result = noise_runtime.block_on(self.stage.generate(kind, &noise, &quiet.client));
        phase.sent = noise.sent();
        let connections = &mut self.memory[self.target].connections;
        *connections = (noise.connections() as u64).max(*connections);
        drop((noise, noise_runtime));

        let before = self.term;
        for (memory, seen) in self.memory.iter_mut().zip(self.runtime.block_on(quiet.stop(phase))?) {
            memory.data = memory.data.max(seen.data);
            self.term = self.term.max(seen.term);
        }
        phase.terms = self.term - before;
        if credentials.is_some() {
            let client = quiet::client(&addresses[self.target], credentials.as_ref())?;
            self.runtime.block_on(client.change_access(AccessChange::Disable))?;
        }
        result
    }

    /// Returns the credentials of `root`.
    fn enable_authentication(&self) -> Result<Credentials> {
        let (client, password) =
            (self.cluster.shared.client(0, quiet::REQUEST_TIMEOUT), Secret("right".to_owned()));
        let add = AccessChange::AddUser { name: ROOT.to_owned(), password: Some(password.clone()) };
        let grant = AccessChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() };
        for change in [add, grant, AccessChange::Enable] {
            self.runtime.block_on(client.change_access(change))?;
        }
        Ok(Credentials::Password { user: ROOT.to_owned(), password })
    }

    /// Compares the states of the nodes, stops them, and removes their data. Returns the violations.
    fn finish(mut self) -> Result<Vec<String>> {
        if !self.has_lost_node {
            self.cluster.settle()?;
        }
        let members = self.cluster.members.clone();
        self.cluster.kill(&members);
        self.cluster.finish()?;
        if self.cluster.violations.is_empty() {
            members.iter().try_for_each(|node| self.cluster.wipe(*node))?;
        }
        Ok(self.cluster.violations)
    }
}
