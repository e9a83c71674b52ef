//! Runs a task only while this replica leads, and binds its commands to that term.

use std::any::{TypeId, type_name};

use bytes::Bytes;
use parking_lot::Mutex;
use raft_core::RoleName;
use raft_core::driver::Applied;
use raft_core::error::ProposeError;
use raft_core::node::Observation;
use raft_core::state_machine::StateMachine;
use raft_core::types::Term;

use super::application::{self, Application, Simple};
use super::standing::{Facts, Soundness};
use super::{Replica, Stopped};

/// One term in which this replica leads. See [`Replica::while_leading`].
///
/// Its commands are appended in this term or not at all, so none is ever applied after an entry of a later term.
#[non_exhaustive]
pub struct LeaderTerm<'a, M: StateMachine> {
    pub(super) replica: &'a Replica<M>,
    term: Term,
}

impl<M: StateMachine> Clone for LeaderTerm<'_, M> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<M: StateMachine> Copy for LeaderTerm<'_, M> {}

impl<M: StateMachine> LeaderTerm<'_, M> {
    /// The term, which is higher than that of every earlier leader. Other systems can use it as a fencing token.
    /// It also passes the terms from before a restore or a recovery, if that machine's clock is right.
    #[must_use]
    pub const fn term(self) -> Term {
        self.term
    }

    /// Like [`Replica::propose`], but only in this term.
    ///
    /// # Errors
    /// [`ProposeError::NotLeader`] once this replica has stopped leading in this term, and the errors of
    /// [`Replica::propose`].
    pub async fn propose(self, command: impl Into<Bytes>) -> Result<Applied<M::Reply>, ProposeError> {
        self.replica.propose_with(command.into(), Some(self.term)).await
    }
}

impl<A: Application> LeaderTerm<'_, Simple<A>> {
    /// Like [`Replica::execute`], but only in this term.
    ///
    /// # Errors
    /// [`ProposeError::NotLeader`] once this replica has stopped leading in this term, and the errors of
    /// [`Replica::execute`].
    ///
    /// # Panics
    /// If postcard does not support the command's type.
    pub async fn execute(self, command: &A::Command) -> Result<A::Reply, ProposeError> {
        self.replica.execute_with(application::codec::<A>(), command, Some(self.term)).await
    }
}

impl<M: StateMachine> Replica<M> {
    /// Starts `task` each time this replica becomes the leader, and drops its future when the replica stops leading,
    /// learns that its state is wrong, or begins to stop. A task that returns is not started again until the next such term. Returns as
    /// [`stopped`](Self::stopped) does.
    ///
    /// The task starts after this replica has applied all commands of earlier terms. A leader that is cut off notices that
    /// only after an election timeout or two, so its task can briefly overlap with its successor's. Commands sent through
    /// the [`LeaderTerm`] are safe even then, but other effects need [its term](LeaderTerm::term) as a fencing token.
    ///
    /// # Panics
    /// If `task` panics. The replica keeps running, but reports a problem and leaves leadership to others until this method
    /// gets the same closure again. Each call of it replaces one such task, and other closures replace none.
    pub async fn while_leading<'a, F: Future<Output = ()>>(
        &'a self,
        mut task: impl FnMut(LeaderTerm<'a, M>) -> F,
    ) -> Stopped {
        let _watch = PanicWatch::new(self, &task);
        let mut observed = self.node().observe();
        let terms = async {
            // A node that has stopped may still be the leader in its last observation.
            while observed.has_changed().is_ok() {
                let leads = |now: &Observation| now.role == RoleName::Leader;
                let Ok(term) = observed.wait_for(leads).await.map(|now| now.term) else { return };
                let is_sound = |facts: &Facts| facts.soundness == Soundness::Sound;
                if !is_sound(&self.standing.current()) {
                    self.standing.wait_for(is_sound).await;
                    continue;
                }
                let work = async {
                    while self.node().read_index().await.is_err() {
                        self.proposer.wait_to_retry().await;
                    }
                    task(LeaderTerm { replica: self, term }).await;
                    std::future::pending().await
                };
                let deposed = async { drop(observed.wait_for(|now| !leads(now) || now.term != term).await) };
                tokio::select! {
                    biased;
                    () = deposed => {}
                    () = self.standing.wait_for(|facts| !is_sound(facts)) => {}
                    () = work => {}
                }
            }
        };
        tokio::select! {
            biased;
            () = self.proposer.gate.closed() => {}
            () = terms => {}
            _ = self.exit.stopped() => {}
        }
        self.stopped().await
    }
}

/// The leader tasks that have panicked and were not started again. A task is identified by the type of its closure.
#[derive(Default)]
pub(super) struct LostTasks(Mutex<Vec<(TypeId, &'static str)>>);

impl LostTasks {
    pub(super) fn problem(&self) -> Option<String> {
        let names: Vec<_> = self.0.lock().iter().map(|(_, name)| *name).collect();
        (!names.is_empty()).then(|| {
            format!(
                "a leader task has panicked ({}), so this replica leaves leadership to the others: pass the same closure to \
                 `while_leading` again, or restart the replica",
                names.join(", ")
            )
        })
    }
}

/// Records whether a panic has ended one leader task.
struct PanicWatch<'a, M: StateMachine> {
    replica: &'a Replica<M>,
    task: (TypeId, &'static str),
}

impl<'a, M: StateMachine> PanicWatch<'a, M> {
    fn new<T>(replica: &'a Replica<M>, _task: &T) -> Self {
        let watch = Self { replica, task: (typeid::of::<T>(), type_name::<T>()) };
        watch.update(|lost| {
            if let Some(position) = lost.iter().position(|task| *task == watch.task) {
                lost.remove(position);
            }
        });
        watch
    }

    fn update(&self, change: impl FnOnce(&mut Vec<(TypeId, &'static str)>)) {
        let lost = &mut *self.replica.lost_tasks.0.lock();
        change(lost);
        self.replica.standing.update(|facts| facts.has_lost_task = !lost.is_empty());
    }
}

impl<M: StateMachine> Drop for PanicWatch<'_, M> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.update(|lost| lost.push(self.task));
        }
    }
}
