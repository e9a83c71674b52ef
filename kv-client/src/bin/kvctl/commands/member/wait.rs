//! Waits until a new member has caught up.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use indicatif::ProgressBar;
use kv_client::Client;
use kv_client::internal::escape::printable;
use kv_client::protocol::{MemberRole, MemberStatus, NodeStatus};
use tokio::time::{Instant, sleep};

use super::Roster;
use crate::exit::CatchUpTimeout;
use crate::options::Global;
use crate::progress;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until a promotable learner has become a voter.
pub(crate) async fn until_voter(client: &Client, global: &Global, id: &str, limit: Duration) -> Result<()> {
    poll_until(client, global, id, limit, |_, member| member.role == MemberRole::Voter).await
}

/// Waits until a member has all entries that the leader had before the membership change.
pub(crate) async fn until_caught_up(
    client: &Client,
    global: &Global,
    id: &str,
    before: &Roster,
    limit: Duration,
) -> Result<()> {
    let index = before.leader.log.last_index;
    let is_caught_up = |leader: &NodeStatus, member: &MemberStatus| {
        matches!(member.role, MemberRole::Voter | MemberRole::Learner)
            && (leader.node_id == member.node_id || member.match_index >= Some(index))
    };
    poll_until(client, global, id, limit, is_caught_up).await
}

async fn poll_until(
    client: &Client,
    global: &Global,
    id: &str,
    limit: Duration,
    is_done: impl Fn(&NodeStatus, &MemberStatus) -> bool,
) -> Result<()> {
    let deadline = Instant::now() + limit;
    let bar = progress::entries();
    let mut last_status = "no leader was found since the change".to_owned();
    loop {
        // Errors are ignored: there may be no leader during an election, so the loop polls again.
        if let Ok(roster) = Roster::fetch(client, global).await {
            let member = roster.member(id)?;
            if is_done(&roster.leader, member) {
                bar.finish_and_clear();
                return Ok(());
            }
            update_bar(&bar, &roster.leader, member);
            last_status = CatchUpProgress { leader: &roster.leader, member }.to_string();
        }
        if Instant::now() + POLL_INTERVAL >= deadline {
            bar.finish_and_clear();
            return Err(CatchUpTimeout { within: limit, stands: last_status }.into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn update_bar(bar: &ProgressBar, leader: &NodeStatus, member: &MemberStatus) {
    bar.set_length(leader.log.last_index);
    bar.set_position(member.match_index.unwrap_or(0));
    bar.set_message(printable(&CatchUpProgress { leader, member }.to_string()).into_owned());
}

/// Displays a member's replication progress.
struct CatchUpProgress<'a> {
    leader: &'a NodeStatus,
    member: &'a MemberStatus,
}

impl fmt::Display for CatchUpProgress<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { leader, member } = self;
        let role = match member.role {
            MemberRole::Voter | MemberRole::Incoming => "voter",
            _ => "learner",
        };
        let (match_index, last) = (member.match_index.unwrap_or(0), leader.log.last_index);
        write!(f, "{} is a {role} and has replicated up to log index {match_index} of {last}", member.name)?;
        match member.silent_ms {
            Some(_) if !member.has_answered => {
                write!(f, "; the leader {} has not heard from it yet", leader.name)
            }
            Some(silent @ 1000..) => {
                write!(f, "; the leader {} has not heard from it for {silent} ms", leader.name)
            }
            _ => Ok(()),
        }
    }
}
