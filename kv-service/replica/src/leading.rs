//! Runs a task only while this replica leads, and binds its commands to that term.

use bytes::Bytes;
use raft_core::RoleName;
use raft_core::driver::Applied;
use raft_core::error::ProposeError;
use raft_core::node::Observation;
use raft_core::state_machine::StateMachine;
use raft_core::types::Term;

use super::application::{self, Application, Simple};
use super::standing::{Facts, Soundness, Standing};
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
    /// is called again.
    pub async fn while_leading<'a, F: Future<Output = ()>>(
        &'a self,
        mut task: impl FnMut(LeaderTerm<'a, M>) -> F,
    ) -> Stopped {
        let _watch = PanicWatch::new(&self.standing);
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

/// Records in the replica's standing whether a panic has ended its leader task.
struct PanicWatch<'a>(&'a Standing);

impl<'a> PanicWatch<'a> {
    fn new(standing: &'a Standing) -> Self {
        standing.update(|facts| facts.has_lost_task = false);
        Self(standing)
    }
}

impl Drop for PanicWatch<'_> {
    fn drop(&mut self) {
        self.0.update(|facts| facts.has_lost_task |= std::thread::panicking());
    }
}
