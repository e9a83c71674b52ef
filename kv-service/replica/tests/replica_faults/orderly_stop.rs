//! Stops a member of the recovered cluster while callers write through it. No outcome may be left unknown.

use std::time::Duration;

use futures_util::future::try_join_all;
use kv_service_replica::{ProposeError, with_call_timeout};
use tokio::time::sleep;

use crate::Violation;
use crate::applications::Command;
use crate::callers::Callers;
use crate::cluster::Cluster;
use crate::node::{Node, with_replica};
use crate::schedule::{Outage, Restart};

const WRITERS: usize = 8;
const LOAD_TIME: Duration = Duration::from_millis(50);

/// Longer than any stop, so that no call times out by itself.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn restart_under_load(
    cluster: &Cluster,
    callers: &Callers<'_>,
    at: usize,
) -> Result<(), Violation> {
    let slot = &cluster.slots[at];
    let violation =
        |detail: String| Violation { rule: "OrderlyStop", detail: format!("on {}, {detail}", slot.name) };
    let write_until_stopped = async |node: &Node| {
        loop {
            match with_call_timeout(CALL_TIMEOUT, callers.write(at, Command::Append)).await {
                Some(Ok(_)) => {}
                Some(Err(ProposeError::Stopped)) => return Ok(()),
                // With logs this short, even a running replica can skip a command by installing a snapshot.
                Some(Err(ProposeError::Unknown))
                    if with_replica!(node, replica => replica.node().status().await).is_some() => {}
                other => return Err(violation(format!("execute returns {other:?}"))),
            }
        }
    };
    let stop = async |node: &Node| {
        sleep(LOAD_TIME).await;
        let (result, stopped) =
            with_replica!(node, replica => tokio::join!(replica.stop_shared(), replica.stopped()));
        if result.is_ok() && stopped.is_orderly { Ok(()) } else { Err(violation(stopped.to_string())) }
    };
    cluster.note(format_args!("{} stops under load", slot.name));
    cluster.tally.count(if slot.is_leader() {
        "leaders stopped under load"
    } else {
        "followers stopped under load"
    });
    let both = async |node: &Node| {
        tokio::try_join!(try_join_all((0..WRITERS).map(|_| write_until_stopped(node))), stop(node)).map(drop)
    };
    slot.call(both).await.expect("members run once the faults have ended")?;
    cluster.restart(at, Outage { is_clean: true, lasts: Duration::ZERO, restart: Restart::Unchanged }).await
}
