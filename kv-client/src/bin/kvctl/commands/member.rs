//! `kvctl member`: lists members and makes membership changes.
//!
//! Each change is atomic, although the leader may need two log entries for it. To add a node, `kvctl` asks the node for
//! its id, sends the change to the leader, and waits until the node has caught up.

mod add;
mod list;
mod roster;
mod wait;

use std::io;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};
use kv_client::internal::escape::printable;
use kv_client::protocol::{ChangeRefusal, MemberChange, MemberRole, Refusal, WishedRole};
use kv_client::{Cause, Client, Error, Problem};
use serde_json::json;

use crate::format::Format;
use crate::options::Global;
use crate::output;

pub(crate) use roster::{Roster, is_leaving, parse_id};

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// Show the members and their replication progress
    List,
    /// Add a node that has an empty data directory or was previously removed
    ///
    /// The node joins as a learner, which does not count towards the quorum, and is promoted to voter once it
    /// has caught up. If the node is already a member but has restarted with different addresses, this
    /// command updates its addresses.
    Add(add::AddArgs),
    /// Remove a member; its process keeps running until you stop it
    Remove(RemoveArgs),
    /// Promote a learner to voter once it has caught up
    Promote(PromoteArgs),
    /// Replace a member in a single membership change, for example after it has lost its data directory
    ///
    /// A voter is replaced by a voter, and a learner by a learner. Rerunning the command resumes waiting for
    /// the new node to catch up.
    Replace(add::ReplaceArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Member name or ID
    #[arg(value_name = "NAME|ID")]
    member: String,
    #[command(flatten)]
    force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct PromoteArgs {
    /// Member name or ID
    #[arg(value_name = "NAME|ID")]
    member: String,
    #[command(flatten)]
    patience: WaitArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Force {
    /// Make the change even if too few voters are reachable to form a quorum afterwards
    ///
    /// The change and all writes then block until enough voters respond. No other membership change is
    /// possible in the meantime, so you cannot undo this one. If the voters never respond, the only way out
    /// is kvd recover, which loses data.
    #[arg(long = "force")]
    on: bool,
}

#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Maximum time to wait for the node to catch up (30s, 5m). After that, kvctl exits and the change
    /// continues in the background
    #[arg(id = "wait", long = "wait", value_name = "TIME", default_value = "5m",
          value_parser = humantime::parse_duration)]
    limit: Duration,
}

pub(crate) async fn member(client: &Client, global: &Global, command: MemberCommand) -> Result<u8> {
    match command {
        MemberCommand::List => return list::list(client, global).await,
        MemberCommand::Add(args) => add::add(client, global, args).await?,
        MemberCommand::Remove(args) => remove(client, global, args).await?,
        MemberCommand::Promote(args) => promote(client, global, args).await?,
        MemberCommand::Replace(args) => add::replace(client, global, args).await?,
    }
    Ok(0)
}

async fn remove(client: &Client, global: &Global, args: RemoveArgs) -> Result<()> {
    let roster = Roster::fetch(client, global).await?;
    let member = roster.member(&args.member)?;
    let remove = MemberChange::Remove { id: parse_id(&member.node_id)? };
    let index = client.change_members(vec![remove], args.force.on).await?;
    print_outcome(global, &member.name, &member.node_id, "removed", index)
}

async fn promote(client: &Client, global: &Global, args: PromoteArgs) -> Result<()> {
    let roster = Roster::fetch(client, global).await?;
    let member = roster.member(&args.member)?;
    let mut index = None;
    if member.role == MemberRole::Learner {
        let put = MemberChange::Put(roster::with_role(member, WishedRole::Promotable)?);
        index = apply_changes(client, vec![put], false).await?;
    }
    wait::until_voter(client, global, &member.node_id, args.patience.limit).await?;
    print_outcome(global, &member.name, &member.node_id, "voter", index)
}

/// Like [`Client::change_members`], but treats a no-op as success. The change may have happened since `kvctl` read the
/// membership, because members announce their own new addresses and the leader promotes learners.
async fn apply_changes(
    client: &Client,
    changes: Vec<MemberChange>,
    force: bool,
) -> Result<Option<u64>, Error> {
    match client.change_members(changes, force).await {
        Err(Error::NotApplied(Cause::Refused(refused)))
            if matches!(
                refused.problem,
                Problem::Refused(Refusal::MembersUnchanged(ChangeRefusal::Unchanged))
            ) =>
        {
            Ok(None)
        }
        changed => changed,
    }
}

/// Prints the new state of a member. Also prints the index of the log entry that changed the
/// member, if there was a change.
fn print_outcome(global: &Global, name: &str, id: &str, state: &str, index: Option<u64>) -> Result<()> {
    match global.output {
        Some(Format::Json) => {
            let document = json!({ "name": name, "node_id": id, "now": state, "index": index });
            output::json(&mut io::stdout().lock(), &document)?;
        }
        _ => {
            let description = match state {
                "removed" => "is no longer a member".to_owned(),
                role => format!("is a {role}"),
            };
            let entry = index.map_or_else(String::new, |index| format!(", since entry {index}"));
            output::message(format_args!("{} ({id}) {description}{entry}", printable(name)))?;
        }
    }
    Ok(())
}
