//! Runs a leader's task on every replica, and checks that its commands are applied in the order of their terms.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kv_service_replica::{LeaderTerm, OnDisk, ProposeError, Replica, Simple, StateMachine, Term};
use tokio::time::sleep;

use crate::Violation;
use crate::applications::{Command, Database, Journal, Reply, Tail};
use crate::callers::Callers;
use crate::cluster::Cluster;
use crate::encoding::Stored;
use crate::node::Node;

const WRITE_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct LeaderTasks<'a> {
    cluster: &'a Cluster,
    /// The term of the task that sent each write.
    terms: RefCell<BTreeMap<u64, Term>>,
}

impl<'a> LeaderTasks<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, terms: RefCell::default() }
    }

    /// Never returns.
    pub(crate) async fn run(&self, callers: &Callers<'_>) {
        let run_in_slot = async |at: usize| {
            loop {
                self.cluster.slots[at].wait_until_running().await;
                self.cluster.slots[at].call(async |node| self.run_on(callers, at, node).await).await;
            }
        };
        join_all((0..self.cluster.slots.len()).map(run_in_slot)).await;
    }

    async fn run_on(&self, callers: &Callers<'_>, at: usize, node: &Node) {
        match node {
            Node::OldInMemory(replica) => {
                self.lead(callers, at, replica, async |term, id| term.execute(&Stored(id)).await).await;
            }
            Node::InMemory(replica) => {
                let append = async |term: LeaderTerm<'_, Simple<Stored<Journal>>>, id| {
                    term.execute(&Stored(Command::Append(id))).await.map(Reply::tail)
                };
                self.lead(callers, at, replica, append).await;
            }
            Node::OldOnDisk(replica, _) => {
                let append = async |term: LeaderTerm<'_, OnDisk<Database<1>>>, id| {
                    term.execute(&Stored(Command::Append(id))).await.map(Reply::tail)
                };
                self.lead(callers, at, replica, append).await;
            }
            Node::OnDisk(replica, _) => {
                let append = async |term: LeaderTerm<'_, OnDisk<Database<2>>>, id| {
                    term.execute(&Stored(Command::Append(id))).await.map(Reply::tail)
                };
                self.lead(callers, at, replica, append).await;
            }
        }
    }

    async fn lead<'r, M: StateMachine>(
        &self,
        callers: &Callers<'_>,
        at: usize,
        replica: &'r Replica<M>,
        append: impl AsyncFn(LeaderTerm<'r, M>, u64) -> Result<Tail, ProposeError>,
    ) {
        let write = async |term: LeaderTerm<'r, M>| {
            sleep(WRITE_INTERVAL).await;
            if callers.is_stopping() {
                return None;
            }
            let write = callers.begin_write();
            self.terms.borrow_mut().insert(write.id, term.term());
            let result = append(term, write.id).await;
            callers.end_write(&write, at, Some(result));
            Some(result)
        };
        let first_term = Cell::new(None);
        let task = async |term: LeaderTerm<'r, M>| {
            first_term.set(first_term.get().or(Some(term)));
            loop {
                if matches!(write(term).await, Some(Ok(_))) {
                    self.cluster.tally.count("writes of a leader's task");
                }
            }
        };
        // Stands for a task whose cancellation comes late: it keeps writing in the replica's first term as leader.
        let straggler = async {
            loop {
                sleep(3 * WRITE_INTERVAL).await;
                let Some(term) = first_term.get() else { continue };
                if matches!(write(term).await, Some(Err(ProposeError::NotLeader { .. }))) {
                    self.cluster.tally.count("writes of a deposed leader's task refused");
                }
            }
        };
        tokio::join!(replica.while_leading(task), straggler);
    }

    pub(crate) fn check(&self, journal: &[u64]) -> Result<(), Violation> {
        let terms = self.terms.borrow();
        let applied: Vec<_> = journal.iter().filter_map(|id| terms.get_key_value(id)).collect();
        match applied.windows(2).find(|pair| pair[0].1 > pair[1].1) {
            Some(pair) => {
                Err(Violation { rule: "OwnTerm", detail: format!("(write, term) in this order: {pair:?}") })
            }
            None => Ok(()),
        }
    }
}
