//! [`DiskReplica`], the handle for running a [`DiskApplication`].

use std::ops::Deref;

use raft_core::error::{Halt, ProposeError, ReadError};
use raft_core::node::Consistency;

use super::DiskApplication;
use super::state_machine::{OnDisk, codec};
use crate::StartError;
use crate::start::start;
use crate::{LeaderTerm, Replica, ReplicaBuilder};

/// A running replica of a [`DiskApplication`], started by [`ReplicaBuilder::start_on_disk`]. It dereferences to
/// [`Replica`], which provides membership changes, backups, health checks and metrics.
#[non_exhaustive]
pub struct DiskReplica<A: DiskApplication> {
    replica: Replica<OnDisk<A>>,
}

impl ReplicaBuilder {
    /// Starts a replica that keeps its state in a database, and resumes after the database's last entry. Returns before
    /// the cluster has a leader.
    ///
    /// # Errors
    /// As for [`start`](Self::start). Also fails if the database is unreadable or does not match the Raft log.
    pub async fn start_on_disk<A: DiskApplication>(
        self,
        application: A,
    ) -> Result<DiskReplica<A>, StartError> {
        let state_machine = OnDisk::new(application);
        let replica = start(self.options, self.extra, self.listener, state_machine, OnDisk::attach).await?;
        Ok(DiskReplica { replica })
    }
}

impl<A: DiskApplication> DiskReplica<A> {
    /// Replicates a command and returns its reply once it is applied to the local database. Like [`Replica::execute`], it
    /// works on any replica, retries during a failover, and applies the command at most once.
    ///
    /// # Errors
    /// The errors of [`Replica::execute`].
    ///
    /// # Panics
    /// If postcard does not support the command's type. Nothing is proposed in that case.
    pub async fn execute(&self, command: &A::Command) -> Result<A::Reply, ProposeError> {
        self.replica.execute_with(codec::<A>(), command, None).await
    }

    /// Runs `query` on a blocking thread. It delays this replica's commands and other reads, but not heartbeats. To run
    /// queries in parallel, pass an empty closure as a read barrier, then query over your own database connection.
    ///
    /// # Errors
    /// The errors of [`Replica::read_state_in_background`].
    ///
    /// # Panics
    /// If `query` panics. The replica keeps running.
    pub async fn read<R: Send + 'static>(
        &self,
        consistency: Consistency,
        query: impl FnOnce(&A) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.replica.read_state_in_background(consistency, |state| query(&state.application)).await
    }

    /// Like [`Replica::stop`]. When it returns, the application has been dropped, so the database can be reopened.
    /// The same holds for [`Replica::stop_shared`].
    ///
    /// # Errors
    /// [`Halt`] if the replica had already stopped by itself.
    pub async fn stop(self) -> Result<(), Halt> {
        self.replica.stop().await
    }
}

impl<A: DiskApplication> LeaderTerm<'_, OnDisk<A>> {
    /// Like [`DiskReplica::execute`], but only in this term.
    ///
    /// # Errors
    /// [`ProposeError::NotLeader`] once this replica has stopped leading in this term, and the errors of
    /// [`Replica::execute`].
    ///
    /// # Panics
    /// If postcard does not support the command's type.
    pub async fn execute(self, command: &A::Command) -> Result<A::Reply, ProposeError> {
        self.replica.execute_with(codec::<A>(), command, Some(self.term())).await
    }
}

impl<A: DiskApplication> Deref for DiskReplica<A> {
    type Target = Replica<OnDisk<A>>;

    fn deref(&self) -> &Self::Target {
        &self.replica
    }
}
