//! Writes and reads on every replica, and records each call.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::join_all;
use kv_service_replica::{Consistency, ProposeError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::applications::{Command, Reply, Tail};
use crate::cluster::Cluster;
use crate::history::{Call, Operation};
use crate::schedule::REPLICAS;

const CALLERS_PER_REPLICA: usize = 3;

pub(crate) struct Callers<'a> {
    cluster: &'a Cluster,
    pub(crate) calls: RefCell<Vec<Call>>,
    last_id: Cell<u64>,
    is_stopping: Cell<bool>,
}

/// A write that counts as interrupted until [`Callers::end_write`].
pub(crate) struct PendingWrite {
    pub(crate) id: u64,
    /// Its position in `Callers::calls`.
    at: usize,
}

impl<'a> Callers<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, calls: RefCell::default(), last_id: Cell::new(0), is_stopping: Cell::new(false) }
    }

    /// Returns after [`stop`](Self::stop), once the last calls have ended.
    pub(crate) async fn run(&self, seed: u64) {
        let mut dice = StdRng::seed_from_u64(seed);
        let callers = 0..REPLICAS * CALLERS_PER_REPLICA;
        join_all(callers.map(|caller| self.keep_calling(caller % REPLICAS, StdRng::from_rng(&mut dice))))
            .await;
    }

    pub(crate) fn stop(&self) {
        self.is_stopping.set(true);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    async fn keep_calling(&self, replica: usize, mut dice: StdRng) {
        while !self.is_stopping.get() {
            sleep(Duration::from_millis(dice.random_range(0..60))).await;
            match dice.random_range(0..20) {
                0 => drop(self.write(replica, Command::NewAppend).await),
                1..11 => drop(self.write(replica, Command::Append).await),
                11..17 => self.read(replica, Consistency::Linearizable, Operation::LinearizableRead).await,
                _ => self.read(replica, Consistency::Serializable, Operation::SerializableRead).await,
            }
        }
    }

    /// Returns `None` if the replica is down, or ends during the call.
    pub(crate) async fn write(
        &self,
        replica: usize,
        command: fn(u64) -> Command,
    ) -> Option<Result<Tail, ProposeError>> {
        let slot = &self.cluster.slots[replica];
        if !slot.is_running() {
            return None;
        }
        let write = self.begin_write();
        let result = slot.call(async |node| node.request(command(write.id)).await.map(Reply::tail)).await;
        self.end_write(&write, replica, result);
        result
    }

    pub(crate) fn begin_write(&self) -> PendingWrite {
        let id = self.last_id.get() + 1;
        self.last_id.set(id);
        self.record(None, self.cluster.now(), Operation::Write { id, result: None });
        PendingWrite { id, at: self.calls.borrow().len() - 1 }
    }

    pub(crate) fn end_write(
        &self,
        write: &PendingWrite,
        replica: usize,
        result: Option<Result<Tail, ProposeError>>,
    ) {
        let call = &mut self.calls.borrow_mut()[write.at];
        call.replica = Some(replica);
        call.ended = self.cluster.now();
        call.operation = Operation::Write { id: write.id, result };
    }

    async fn read(&self, replica: usize, consistency: Consistency, operation: fn(Tail) -> Operation) {
        let began = self.cluster.now();
        let result = self.cluster.slots[replica].call(async |node| node.tail(consistency).await).await;
        if let Some(Ok(tail)) = result {
            self.record(Some(replica), began, operation(tail));
        }
    }

    fn record(&self, replica: Option<usize>, began: Duration, operation: Operation) {
        self.calls.borrow_mut().push(Call { replica, began, ended: self.cluster.now(), operation });
    }
}
