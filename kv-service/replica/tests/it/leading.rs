//! Tests tasks that run only on the leader.

use std::assert_matches;
use std::sync::Arc;

use kv_service_replica::{Consistency, LeaderTerm, ProposeError, Simple, Term};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::timeout;

use super::{Counter, TestSite, leader, sum};
use crate::waiting::{WAIT_TIMEOUT, eventually};

#[derive(Debug, PartialEq)]
enum Report {
    /// The replica, its term, and the sum in its local state.
    Started(usize, Term, i64),
    Cancelled(Term),
}

struct ReportOnDrop(UnboundedSender<Report>, Term);

impl Drop for ReportOnDrop {
    fn drop(&mut self) {
        drop(self.0.send(Report::Cancelled(self.1)));
    }
}

#[tokio::test]
async fn a_spawned_task_follows_the_leadership_and_ends_with_its_replica() {
    let site = TestSite::new(3);
    let replicas: Vec<_> = site.start_three().await.into_iter().map(Arc::new).collect();
    let (sender, mut reports) = unbounded_channel();
    let spawn = |at: usize| {
        let replica = Arc::clone(&replicas[at]);
        let sender = sender.clone();
        tokio::spawn(async move {
            replica
                .while_leading(async |leader| {
                    let _guard = ReportOnDrop(sender.clone(), leader.term());
                    let before = replica.read(Consistency::Serializable, |counter| counter.0).await.unwrap();
                    leader.execute(&1).await.unwrap();
                    sender.send(Report::Started(at, leader.term(), before)).unwrap();
                    std::future::pending().await
                })
                .await
        })
    };
    let mut tasks: Vec<_> = (0..3).map(spawn).collect();
    let mut next = async || timeout(WAIT_TIMEOUT, reports.recv()).await.unwrap().unwrap();
    let Report::Started(first, first_term, 0) = next().await else { panic!("the first report is no start") };

    replicas[first].node().transfer_leadership(None).await.unwrap();
    let mut both = [next().await, next().await];
    both.sort_by_key(|report| matches!(report, Report::Started(..)));
    let [Report::Cancelled(ended), Report::Started(second, second_term, 1)] = both else {
        panic!("{both:?}")
    };
    assert!(ended == first_term && second_term > first_term && second != first);

    replicas[second].stop_shared().await.unwrap();
    assert!(timeout(WAIT_TIMEOUT, tasks.remove(second)).await.unwrap().unwrap().is_orderly);
    assert_eq!(next().await, Report::Cancelled(second_term));
    assert_matches!(next().await, Report::Started(_, _, 2));
}

#[tokio::test]
async fn a_command_of_a_past_term_is_refused_even_if_the_replica_leads_again() {
    let site = TestSite::new(3);
    let replicas = site.start_three().await;
    let first = &replicas[leader(&replicas).await];
    let id = first.node().status().await.unwrap().raft.id;
    let (sender, mut terms) = unbounded_channel();
    let checks = async {
        let past: LeaderTerm<'_, Simple<Counter>> = terms.recv().await.unwrap();
        assert_eq!(past.execute(&1).await, Ok(1));
        first.node().transfer_leadership(None).await.unwrap();
        assert_matches!(past.execute(&10).await, Err(ProposeError::NotLeader { .. }));
        eventually("the first leader returns", async || {
            replicas[leader(&replicas).await].node().transfer_leadership(Some(id)).await.ok()
        })
        .await;
        let current = terms.recv().await.unwrap();
        assert!(current.term() > past.term(), "a task that returns starts again only in a new term");
        assert_matches!(past.propose(vec![20]).await, Err(ProposeError::NotLeader { .. }));
        assert_eq!(current.propose(vec![2]).await.unwrap().id.term, current.term());
    };
    let task = first.while_leading(|leader| std::future::ready(_ = sender.send(leader)));
    tokio::select! {
        stopped = task => panic!("{stopped}"),
        ended = timeout(WAIT_TIMEOUT, checks) => ended.unwrap(),
    }
    assert_eq!(sum(first).await, 2);
}
