//! `kvctl leader move`: transfers leadership to another voter.

use std::io;

use anyhow::Result;
use clap::{Args, Subcommand};
use kv_client::Client;
use kv_client::internal::escape::printable;
use serde_json::json;

use super::member::{Roster, parse_id};
use crate::format::Format;
use crate::options::Global;
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum LeaderCommand {
    /// Make another voter the leader, without waiting for an election timeout
    Move(MoveArgs),
}

#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// Name or ID of the new leader [default: the most up-to-date voter]
    #[arg(value_name = "NAME|ID")]
    to: Option<String>,
}

pub(crate) async fn leader(client: &Client, global: &Global, command: LeaderCommand) -> Result<()> {
    let LeaderCommand::Move(MoveArgs { to }) = command;
    let roster = Roster::fetch(client, global).await?;
    let to = match to {
        Some(to) => Some(parse_id(&roster.member(&to)?.node_id)?),
        None => None,
    };
    let leader = format!("{:016x}", client.move_leader(to).await?);
    let name = roster.member(&leader).map_or(leader.as_str(), |member| &member.name);
    match global.output {
        Some(Format::Json) => {
            output::json(&mut io::stdout().lock(), &json!({ "leader_id": leader, "name": name }))?;
        }
        _ => output::message(format_args!("{} ({leader}) leads", printable(name)))?,
    }
    Ok(())
}
