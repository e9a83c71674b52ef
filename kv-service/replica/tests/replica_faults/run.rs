//! One run: forms a cluster, carries out the schedule while callers use every replica, and waits for the recovery.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use kv_service_replica::{Consistency, MemberRole};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::applications::{Command, DIGEST_DELAY, DigestDelay, Journal};
use crate::callers::Callers;
use crate::cluster::{Cluster, Slot};
use crate::expectations::{Members, all_are_healthy, all_serve, common_state};
use crate::history::History;
use crate::leader_tasks::LeaderTasks;
use crate::node::{Node, with_replica};
use crate::schedule::{Change, FOUNDERS, Fault, REPLICAS, Schedule, Target};
use crate::tally::Tally;
use crate::{Violation, corruption, orderly_stop, session_clients};

/// How long the cluster may take to form, and to recover once the faults have ended.
const TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Outcome {
    pub(crate) verdict: Result<(), Violation>,
    pub(crate) tally: Arc<Tally>,
    pub(crate) log: String,
    pub(crate) porcupine_lines: String,
}

pub(crate) fn run(schedule: &Schedule) -> Outcome {
    let tally = Arc::new(Tally::default());
    let cluster = Cluster::new(schedule, Arc::clone(&tally));
    let digest_delay = Arc::new(DigestDelay { next: Mutex::default(), tally: Arc::clone(&tally) });
    let run = Run {
        schedule,
        cluster: &cluster,
        callers: Callers::new(&cluster),
        leader_tasks: LeaderTasks::new(&cluster),
        digest_delay: Arc::clone(&digest_delay),
        members: RefCell::new((0..FOUNDERS).map(|founder| (founder, MemberRole::Voter)).collect()),
        faults_ended: Cell::new(None),
        obstacle: RefCell::default(),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name(format!("seed {}", schedule.seed))
        .on_thread_start(move || DIGEST_DELAY.with(|delay| drop(delay.set(Arc::clone(&digest_delay)))))
        .enable_all()
        .build()
        .expect("a runtime");
    let mut porcupine_lines = String::new();
    let verdict = runtime.block_on(run.run()).and_then(|journal| {
        run.leader_tasks.check(&journal.old.ids)?;
        let calls = run.callers.calls.borrow();
        let history = History::new(&calls, &journal.old.ids, &tally)?;
        porcupine_lines = history.porcupine_lines(schedule.seed);
        history.check_linearizable(&tally)?;
        history.check_local_order()
    });
    Outcome { verdict, tally, log: cluster.log.take(), porcupine_lines }
}

struct Run<'a> {
    schedule: &'a Schedule,
    cluster: &'a Cluster,
    callers: Callers<'a>,
    leader_tasks: LeaderTasks<'a>,
    digest_delay: Arc<DigestDelay>,
    /// The members, according to the changes that are complete.
    members: RefCell<Members>,
    faults_ended: Cell<Option<Instant>>,
    /// Why the latest attempt of [`Run::retry`] has failed.
    obstacle: RefCell<String>,
}

impl Run<'_> {
    /// Returns the final state.
    async fn run(&self) -> Result<Journal, Violation> {
        let result = tokio::select! {
            result = self.run_phases() => result,
            () = self.leader_tasks.run(&self.callers) => unreachable!(),
            Err(violation) = try_join_all(self.cluster.slots.iter().map(|slot| self.watch(slot))) => Err(violation),
        };
        // A replica that has halted or diverged explains a failure better than the timeout that follows from it.
        let taken = join_all(self.cluster.slots.iter().map(Slot::take)).await;
        taken.into_iter().try_for_each(|node| node.map(drop))?;
        result
    }

    async fn run_phases(&self) -> Result<Journal, Violation> {
        try_join_all((0..REPLICAS).map(|replica| self.cluster.start(replica))).await?;
        let forms = self.retry(async |members| all_serve(&self.callers, members, Command::Append).await);
        timeout(TIMEOUT, forms).await.map_err(|_| self.timed_out("Forms"))?;

        self.cluster.note("the schedule begins");
        let began = Instant::now();
        let disturbed = async {
            tokio::select! {
                violation = self.inject_faults(began) => return Err(violation),
                result = self.change_members_and_recover(began) => result?,
            }
            orderly_stop::restart_under_load(self.cluster, &self.callers, self.member_to_stop().await)
                .await?;
            self.callers.stop();
            Ok(())
        };
        let clients = session_clients::run(self.cluster, &self.callers, self.schedule.seed);
        tokio::try_join!(disturbed, self.callers.run(self.schedule.seed).map(Ok), clients)?;

        let converges = self.retry(async |members| common_state(self.cluster, members).await);
        timeout(TIMEOUT, converges).await.map_err(|_| self.timed_out("EqualStates"))
    }

    /// Returns only if a replica fails, or the time for the recovery is up.
    async fn inject_faults(&self, began: Instant) -> Violation {
        let faults = self.schedule.faults.iter().map(|(at, fault)| self.inject(began + *at, *fault));
        if let Err(violation) = try_join_all(faults).await {
            return violation;
        }
        self.digest_delay.set(None);
        self.faults_ended.set(Some(Instant::now()));
        self.cluster.note("the faults have ended");
        _ = tokio::join!(sleep(TIMEOUT), timeout(TIMEOUT, self.count_early_rise()));
        self.timed_out("Recovers")
    }

    async fn inject(&self, at: Instant, fault: Fault) -> Result<(), Violation> {
        sleep_until(at).await;
        let cluster = self.cluster;
        match fault {
            Fault::Outage { target, outage } => {
                cluster.restart(cluster.resolve(target).await, outage).await?
            }
            Fault::Partition { target, cut, lasts } => {
                let replica = cluster.resolve(target).await;
                cluster.note(format_args!("r{replica} is cut off for {lasts:?}: {cut:?}"));
                cluster.network.partition(replica, cut, lasts).await;
            }
            Fault::Corruption { target, restarts } => {
                corruption::inject(cluster, cluster.resolve(target).await, restarts).await?;
            }
            Fault::Resets => {
                for _ in 0..10 {
                    cluster.network.reset_connections();
                    sleep(POLL_INTERVAL / 2).await;
                }
            }
            Fault::SlowDigest { target, takes } => {
                self.digest_delay.set(Some(takes));
                let compare = async |node: &Node| with_replica!(node, replica => replica.compared().await);
                // The comparison may fail for lack of a quorum. `Slot::take` reports a difference that it finds.
                drop(timeout(takes, cluster.slots[cluster.resolve(target).await].call(compare)).await);
            }
        }
        Ok(())
    }

    /// Changes that the faults have delayed must also finish within the time for the recovery.
    async fn change_members_and_recover(&self, began: Instant) -> Result<(), Violation> {
        for (at, change) in &self.schedule.changes {
            sleep_until(began + *at).await;
            self.change_members(*change).await?;
        }
        let recovery = async |members: &Members| {
            let faults_ended = self.faults_ended.get().ok_or("the faults continue")?;
            all_are_healthy(self.cluster, members).await?;
            all_serve(&self.callers, members, Command::NewAppend).await?;
            Ok(faults_ended.elapsed())
        };
        let took = self.retry(recovery).await;
        self.cluster.note(format_args!("the cluster has recovered in {took:.1?}"));
        self.cluster.tally.record_recovery(took);
        Ok(())
    }

    /// The leader for every third seed, and otherwise another member.
    async fn member_to_stop(&self) -> usize {
        let leader = self.cluster.resolve(Target::Leader).await;
        let wants_leader = self.schedule.seed.is_multiple_of(3);
        let members = self.members.borrow();
        let chosen = members.keys().max_by_key(|member| (**member == leader) == wants_leader);
        *chosen.expect("a cluster has members")
    }

    /// Repeats the change until a member confirms it, as an operator would.
    async fn change_members(&self, change: Change) -> Result<(), Violation> {
        let (Change::AddLearner(subject) | Change::AddVoter(subject) | Change::Remove(subject)) = change;
        let slot = &self.cluster.slots[subject];
        let request = async |node: &Node| {
            let address = slot.address.borrow().clone();
            with_replica!(node, replica => match change {
                Change::AddLearner(_) => replica.add_learner(&address).await,
                Change::AddVoter(_) => replica.add_member(&address).await,
                Change::Remove(_) if replica.members().await?.iter().all(|other| other.name != slot.name) => Ok(()),
                Change::Remove(_) => replica.remove_member(&slot.name).await,
            })
        };
        let turn = Cell::new(self.schedule.seed as usize);
        let attempt = async |members: &Members| {
            let member = members.keys().nth(turn.replace(turn.get() + 1) % members.len());
            let member = &self.cluster.slots[*member.expect("the index is in range")];
            let result = member.call(&request).await;
            self.cluster.note(format_args!("{change:?} on {}: {result:?}", member.name));
            result.and_then(Result::ok).ok_or_else(|| format!("{change:?} is incomplete"))
        };
        self.retry(attempt).await;
        let (event, role) = match change {
            Change::AddLearner(_) => ("learners added during faults", Some(MemberRole::Learner)),
            Change::AddVoter(_) => ("voters added during faults", Some(MemberRole::Voter)),
            Change::Remove(_) => ("removals during faults", None),
        };
        if self.faults_ended.get().is_none() {
            self.cluster.tally.count(event);
        }
        let Some(role) = role else {
            self.members.borrow_mut().remove(&subject);
            return self.cluster.retire(slot).await;
        };
        self.members.borrow_mut().insert(subject, role);
        Ok(())
    }

    async fn retry<T>(&self, attempt: impl AsyncFn(&Members) -> Result<T, String>) -> T {
        let members = self.members.borrow().clone();
        loop {
            match attempt(&members).await {
                Ok(result) => return result,
                Err(obstacle) => drop(self.obstacle.replace(obstacle)),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn timed_out(&self, rule: &'static str) -> Violation {
        self.cluster.note_problems();
        Violation { rule, detail: format!("{TIMEOUT:?} have passed, but {}", self.obstacle.borrow()) }
    }

    async fn count_early_rise(&self) {
        let read = async |node: &Node| node.journal(Consistency::Serializable).await;
        let states = join_all(self.cluster.slots.iter().map(|slot| slot.call(&read))).await;
        if states.into_iter().flatten().flatten().any(|journal| journal.new_commands > 0) {
            self.cluster.tally.count("version rises during faults");
        }
    }

    /// Counts the replica's snapshots and checks its events, across its restarts. Returns only a violation.
    async fn watch(&self, slot: &Slot) -> Result<(), Violation> {
        let watch = async |node: &Node| {
            tokio::try_join!(node.count_snapshots(&self.cluster.tally).map(Ok), node.check_events())
        };
        loop {
            slot.wait_until_running().await;
            slot.call(&watch).await.transpose()?;
        }
    }
}
