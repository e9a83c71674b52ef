//! Waits until a new member has caught up.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use indicatif::ProgressBar;
use kv_client::Client;
use kv_client::escape::printable;
use kv_client::protocol::{MemberRole, MemberStatus, NodeStatus};
use tokio::time::{Instant, sleep};

use super::Roster;
use crate::exit::NotFinished;
use crate::options::Global;
use crate::progress;

/// How often to poll the leader.
const POLL: Duration = Duration::from_millis(200);

/// Waits until a promotable learner has become a voter.
pub(crate) async fn until_voter(client: &Client, global: &Global, id: &str, limit: Duration) -> Result<()> {
    until(client, global, id, limit, |_, member| member.role == MemberRole::Voter).await
}

/// Waits until a member has all entries that the leader had before the change.
pub(crate) async fn until_caught_up(
    client: &Client,
    global: &Global,
    id: &str,
    before: &Roster,
    limit: Duration,
) -> Result<()> {
    let index = before.leader.log.last_index;
    let has_it = |leader: &NodeStatus, member: &MemberStatus| {
        matches!(member.role, MemberRole::Voter | MemberRole::Learner)
            && (leader.node_id == member.node_id || member.match_index >= Some(index))
    };
    until(client, global, id, limit, has_it).await
}

async fn until(
    client: &Client,
    global: &Global,
    id: &str,
    limit: Duration,
    is_done: impl Fn(&NodeStatus, &MemberStatus) -> bool,
) -> Result<()> {
    let end = Instant::now() + limit;
    let bar = progress::entries();
    let mut stands = "no leader was found since the change".to_owned();
    loop {
        // Errors are ignored: there may be no leader during an election, so the loop polls again.
        if let Ok(roster) = Roster::of(client, global).await {
            let member = roster.member(id)?;
            if is_done(&roster.leader, member) {
                bar.finish_and_clear();
                return Ok(());
            }
            show(&bar, &roster.leader, member);
            stands = CatchUpProgress { leader: &roster.leader, member }.to_string();
        }
        if Instant::now() + POLL >= end {
            bar.finish_and_clear();
            return Err(NotFinished { within: limit, stands }.into());
        }
        sleep(POLL).await;
    }
}

fn show(bar: &ProgressBar, leader: &NodeStatus, member: &MemberStatus) {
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
        let (has, last) = (member.match_index.unwrap_or(0), leader.log.last_index);
        write!(f, "{} is a {role} and has replicated up to log index {has} of {last}", member.name)?;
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
