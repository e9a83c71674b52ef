//! `kvctl member add` and `replace`: verify a node's identity, add it to the cluster, and wait for it to catch up.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use kv_client::internal::escape::{printable, shell_operand, shell_word};
use kv_client::internal::input::arguments::trim;
use kv_client::protocol::{
    HelloRefusal, MemberChange, MemberRole, MemberStatus, NodeStatus, WishedMember, WishedRole,
};
use kv_client::{Client, NodeError, Problem};
use raft_net::connector::UNIX_PREFIX;
use raft_net::internal::{join_host_port, split_host_port};

use super::{Force, Roster, WaitArgs, apply_changes, is_leaving, parse_id, print_outcome, wait};
use crate::diagnosis::is_denial;
use crate::exit::{Kind, Usage};
use crate::options::Global;

/// How long to wait for a newly started node to respond.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// Node name, as set by its --name option. With the file from kvd init, this is the machine's address
    name: String,
    /// Address at which other members reach the node [default: NAME, with the leader's peer port]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address, requires = "client")]
    peer: Option<String>,
    /// Address at which clients reach the node; kvctl uses it to look up the node's ID [default: NAME, with the
    /// leader's client port]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address, requires = "peer")]
    client: Option<String>,
    /// Node ID; needed only if the node is not running yet
    #[arg(long)]
    id: Option<String>,
    /// Add the node as a permanent learner, which never votes
    #[arg(long, conflicts_with = "voter")]
    learner: bool,
    /// Make the node a voter immediately, before it has caught up; it must already be running
    #[arg(long)]
    voter: bool,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    patience: WaitArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    /// Name or ID of the member to replace
    #[arg(value_name = "NAME|ID")]
    old: String,
    /// Address of a new machine that runs the file from kvd init. Sets --name, --peer and --client
    #[arg(conflicts_with_all = ["name", "peer", "client"])]
    machine: Option<String>,
    /// Name of the new node [default: the old name]
    #[arg(long)]
    name: Option<String>,
    /// Address at which other members reach the new node [default: the old address]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    peer: Option<String>,
    /// Address at which clients reach the new node [default: the old address]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    client: Option<String>,
    /// ID of the new node; needed only if it is not running yet
    #[arg(long)]
    id: Option<String>,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    patience: WaitArgs,
}

const TAKES_NO_LOGIN: &str = "a member's address cannot contain a login";

fn parse_address(text: &str) -> Result<String, &'static str> {
    let text = trim(text);
    if text.contains('@') && !text.starts_with(UNIX_PREFIX) {
        return Err(TAKES_NO_LOGIN);
    }
    Ok(text.to_owned())
}

/// Combines `host` with the port of `address`.
fn with_host(address: &str, host: &str) -> Result<String> {
    ensure!(!host.contains('@'), Usage(TAKES_NO_LOGIN));
    let (_, port) = split_host_port(address).unwrap_or_default();
    Ok(join_host_port(host, port))
}

/// The reason why a node cannot be added.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddError {
    #[error(
        "the node at {client} reports that its {what} is {found}, not {expected}: correct this command or the node's \
         options"
    )]
    Mismatch { client: String, what: &'static str, found: String, expected: String },
    #[error(
        "cannot add the node at {client}: it belongs to cluster {found}, not to this cluster ({expected})"
    )]
    ClusterMismatch { client: String, found: String, expected: String },
    #[error("cannot get the ID of the node at {client} ({problem}): start the node, or add --id")]
    IdUnavailable { client: String, problem: Problem },
    #[error(
        "cannot get the ID of the node at {client} ({problem}), which is the old member's address. If the new node \
         has other addresses, add --peer HOST:PORT --client HOST:PORT. Otherwise, start the node"
    )]
    NothingAtOldAddress { client: String, problem: Problem },
    #[error(
        "node {id} is not responding at {client} ({problem}). Adding an unreachable voter can cost the cluster \
         its quorum. Omit --voter to have the node promoted once it catches up, or use --force to add it anyway"
    )]
    UnreachableVoter { client: String, id: String, problem: Problem },
    #[error(
        "the name {name} is already used by member {id}. If that member has lost its data directory, run \
         {replace}"
    )]
    NameTaken { name: String, id: String, replace: String },
    #[error(
        "{id} is the ID of the existing member {name}, not of a new node: start the new node, and omit --id"
    )]
    ExistingId { name: String, id: String },
}

fn name_taken(global: &Global, member: &MemberStatus, requested: &WishedMember) -> AddError {
    let peer = shell_word(&requested.peer_address);
    let addresses = format!(" --peer {peer} --client {}", shell_word(&requested.client_address));
    let replace =
        format!("{} {}", global.subcommand("member replace"), shell_operand(&member.name, &addresses));
    AddError::NameTaken { name: member.name.clone(), id: member.node_id.clone(), replace }
}

pub(crate) async fn add(client: &Client, global: &Global, args: AddArgs) -> Result<()> {
    let roster = Roster::fetch(client, global).await?;
    // `WishedRole` is the role to request. A promotable learner becomes a voter once it has caught up.
    let role = match (args.learner, args.voter) {
        (true, _) => WishedRole::Learner,
        (_, true) => WishedRole::Voter,
        _ => WishedRole::Promotable,
    };
    let new_node = NewNode {
        peer: args.peer.map_or_else(|| with_host(&roster.leader.peer_address, &args.name), Ok)?,
        client: args.client.map_or_else(|| with_host(&roster.leader.client_address, &args.name), Ok)?,
        name: args.name,
        id: args.id,
        must_respond: args.voter && !args.force.on,
        has_old_address: false,
    };
    let mut requested = new_node.resolve(client, global, &roster, role).await?;
    let id = format!("{:016x}", requested.id);
    if let Some(existing) = roster.by_name(&requested.name).filter(|member| member.node_id != id) {
        return Err(name_taken(global, existing, &requested).into());
    }
    let member = roster.by_id(&id);
    if role == WishedRole::Promotable && member.is_some_and(|member| member.role == MemberRole::Voter) {
        // The node is already a voter, so it must not be turned back into a learner.
        requested.role = WishedRole::Voter;
    }
    let (name, mut index) = (requested.name.clone(), None);
    if !member.is_some_and(|member| matches_request(member, &requested)) {
        index = apply_changes(client, vec![MemberChange::Put(requested)], args.force.on).await?;
    }
    match role {
        WishedRole::Learner => {}
        WishedRole::Voter => wait::until_caught_up(client, global, &id, &roster, args.patience.limit).await?,
        WishedRole::Promotable => wait::until_voter(client, global, &id, args.patience.limit).await?,
    }
    print_outcome(global, &name, &id, if role == WishedRole::Learner { "learner" } else { "voter" }, index)
}

/// Whether the member already has the requested role, name and addresses.
fn matches_request(member: &MemberStatus, requested: &WishedMember) -> bool {
    let role = match requested.role {
        WishedRole::Voter => MemberRole::Voter,
        WishedRole::Learner => MemberRole::Learner,
        WishedRole::Promotable => MemberRole::Promotable,
    };
    member.role == role
        && member.name == requested.name
        && member.peer_address == requested.peer_address
        && member.client_address == requested.client_address
}

pub(crate) async fn replace(client: &Client, global: &Global, mut args: ReplaceArgs) -> Result<()> {
    let roster = Roster::fetch(client, global).await?;
    if let Some(machine) = args.machine.take() {
        args.peer = Some(with_host(&roster.leader.peer_address, &machine)?);
        args.client = Some(with_host(&roster.leader.client_address, &machine)?);
        args.name = Some(machine);
    }
    let limit = args.patience.limit;
    let Replacement { name, id, role, index } = replace_member(client, global, &roster, args).await?;
    match role {
        WishedRole::Promotable => wait::until_voter(client, global, &id, limit).await?,
        _ => wait::until_caught_up(client, global, &id, &roster, limit).await?,
    }
    print_outcome(global, &name, &id, if role == WishedRole::Learner { "learner" } else { "voter" }, index)
}

/// A member that has replaced another member.
struct Replacement {
    name: String,
    id: String,
    role: WishedRole,
    /// The log index of the membership change, or `None` if no change was needed.
    index: Option<u64>,
}

impl Replacement {
    /// Describes a member that an earlier run of the command has already added.
    fn already_added(member: &MemberStatus) -> Self {
        let (name, id) = (member.name.clone(), member.node_id.clone());
        Self { name, id, role: replacement_role(member.role), index: None }
    }
}

/// Replaces the member, unless an earlier attempt has already replaced it.
async fn replace_member(
    client: &Client,
    global: &Global,
    roster: &Roster,
    args: ReplaceArgs,
) -> Result<Replacement> {
    let old = match roster.member(&args.old) {
        Ok(old) => old,
        Err(unknown) => {
            let newcomer = args.name.as_ref().and_then(|name| roster.by_name(name));
            let has_address = |member: &&MemberStatus| args.client.as_ref() == Some(&member.client_address);
            let newcomer = newcomer.filter(has_address).ok_or(unknown)?;
            say!(
                "note: {} is not a member, and its replacement {} has already been added: nothing to change",
                printable(&args.old),
                printable(&newcomer.name)
            );
            return Ok(Replacement::already_added(newcomer));
        }
    };
    let has_old_address = args.client.is_none();
    let names_address = args.peer.is_some() || args.client.is_some();
    let names_id = args.id.is_some();
    let new_node = NewNode {
        name: args.name.unwrap_or_else(|| old.name.clone()),
        peer: args.peer.unwrap_or_else(|| old.peer_address.clone()),
        client: args.client.unwrap_or_else(|| old.client_address.clone()),
        id: args.id,
        must_respond: false,
        has_old_address,
    };
    let client_address = new_node.client.clone();
    let mut requested = new_node.resolve(client, global, roster, replacement_role(old.role)).await?;
    let (name, id) = (requested.name.clone(), format!("{:016x}", requested.id));
    if let Some(newcomer) = roster.by_id(&id) {
        if id == old.node_id || is_leaving(old) {
            let has_moved = newcomer.peer_address != requested.peer_address
                || newcomer.client_address != requested.client_address;
            // If the leader has reached the member, its recorded addresses were not a mistake.
            if names_address && has_moved && !newcomer.has_answered {
                return record_addresses(client, newcomer, requested, args.force.on).await;
            }
            if names_address && has_moved && names_id {
                return Err(AddError::ExistingId { name: newcomer.name.clone(), id }.into());
            }
            say!(
                "note: the node at {} still identifies as member {id}, so it has not lost its data directory: \
                 nothing to change",
                printable(&client_address)
            );
            return Ok(Replacement::already_added(newcomer));
        }
        if newcomer.voter {
            requested.role = WishedRole::Voter;
        }
    }
    let name_conflict =
        roster.by_name(&name).filter(|member| ![&old.node_id, &id].contains(&&member.node_id));
    if let Some(existing) = name_conflict {
        return Err(name_taken(global, existing, &requested).into());
    }
    let role = requested.role;
    let changes = vec![MemberChange::Remove { id: parse_id(&old.node_id)? }, MemberChange::Put(requested)];
    let index = apply_changes(client, changes, args.force.on).await?;
    Ok(Replacement { name, id, role, index })
}

/// Corrects the addresses of a member that is already listed, and keeps its name and role.
async fn record_addresses(
    client: &Client,
    member: &MemberStatus,
    requested: WishedMember,
    force: bool,
) -> Result<Replacement> {
    let listed = Replacement::already_added(member);
    let moved = WishedMember { name: listed.name.clone(), role: listed.role, ..requested };
    let index = apply_changes(client, vec![MemberChange::Put(moved)], force).await?;
    Ok(Replacement { index, ..listed })
}

/// Returns the role to request for the node that replaces a member with this role.
const fn replacement_role(role: MemberRole) -> WishedRole {
    match role {
        MemberRole::Learner | MemberRole::Demoting | MemberRole::Leaving => WishedRole::Learner,
        MemberRole::Promotable => WishedRole::Promotable,
        MemberRole::Voter | MemberRole::Incoming | MemberRole::Outgoing | MemberRole::Unknown => {
            WishedRole::Voter
        }
    }
}

/// A new node, as specified on the command line.
struct NewNode {
    name: String,
    peer: String,
    client: String,
    id: Option<String>,
    /// Whether the node must be running and answer a status request, even if `--id` is given.
    must_respond: bool,
    /// Whether `client` is the replaced member's address, because the command names no other.
    has_old_address: bool,
}

impl NewNode {
    /// Builds the member to add, after checking the command-line values against the node's status. With `--id`, an
    /// unreachable node is accepted unchecked unless `must_respond` is set.
    async fn resolve(
        self,
        client: &Client,
        global: &Global,
        roster: &Roster,
        role: WishedRole,
    ) -> Result<WishedMember> {
        let (id, newest_version) = match (self.fetch_status(client, global, roster).await, &self.id) {
            (Ok(status), _) => {
                self.check(&status, roster)?;
                (parse_id(&status.node_id)?, status.newest_version)
            }
            (Err(NodeError { problem: Problem::WrongCluster { found, expected }, .. }), _) => {
                let (found, expected) = (format!("{found:032x}"), format!("{expected:032x}"));
                return Err(AddError::ClusterMismatch { client: self.client, found, expected }.into());
            }
            (Err(error), _) if is_denial(&error) => {
                let message = format!("cannot check the node at {}: {}", self.client, error.problem);
                return Err(Kind::NotPermitted.error(message));
            }
            (Err(NodeError { problem, .. }), Some(id)) if self.must_respond => {
                return Err(
                    AddError::UnreachableVoter { client: self.client, id: id.clone(), problem }.into()
                );
            }
            (Err(_unreachable), Some(id)) => {
                if self.has_old_address {
                    say!(
                        "note: no node responds at the old address {}. If the new node has other addresses, repeat \
                         this command with --peer and --client",
                        printable(&self.client)
                    );
                }
                (parse_id(id)?, roster.leader.cluster_version)
            }
            (Err(NodeError { problem, .. }), None) if self.has_old_address => {
                return Err(AddError::NothingAtOldAddress { client: self.client, problem }.into());
            }
            (Err(NodeError { problem, .. }), None) => {
                return Err(AddError::IdUnavailable { client: self.client, problem }.into());
            }
        };
        let Self { name, peer: peer_address, client: client_address, .. } = self;
        Ok(WishedMember { id, name, peer_address, client_address, newest_version, role })
    }

    /// Fetches the node's status. The node may still be starting, so failed connections are retried for
    /// [`STARTUP_TIMEOUT`]. A very short or long `--timeout` shortens or extends that period. With `--id`, the node
    /// need not be running, so there is no retry.
    async fn fetch_status(
        &self,
        client: &Client,
        global: &Global,
        roster: &Roster,
    ) -> Result<NodeStatus, NodeError> {
        let anonymous = &crate::clients::anonymous(global).unwrap_or_else(|_| client.clone());
        // A new node has no users yet, so it reports its status without a login.
        let client = if client.withholds_password_from(&self.client) { anonymous } else { client };
        let deadline = Instant::now() + STARTUP_TIMEOUT.max(global.grace()).min(global.timeout);
        loop {
            match client.status(&self.client).await {
                Err(NodeError { problem: Problem::Unreachable(_) | Problem::ConnectTimeout(_), .. })
                    if self.id.is_none() && Instant::now() < deadline =>
                {
                    tokio::time::sleep(STARTUP_TIMEOUT / 20).await;
                }
                // A new node with an initial root password reveals only its name and id until it is a member. So
                // does a node that denies the login, which may belong to another cluster.
                Err(error)
                    if is_denial(&error)
                        || matches!(error.problem, Problem::HelloRefused(HelloRefusal::NotReady { .. })) =>
                {
                    let welcome = anonymous.identify(&self.client).await?;
                    return Ok(NodeStatus {
                        cluster_id: welcome.cluster_id.map(|id| format!("{id:032x}")),
                        node_id: format!("{:016x}", welcome.node_id),
                        name: welcome.name,
                        newest_version: roster.leader.cluster_version,
                        peer_address: self.peer.clone(),
                        client_address: self.client.clone(),
                        ..NodeStatus::default()
                    });
                }
                result => return result,
            }
        }
    }

    fn check(&self, status: &NodeStatus, roster: &Roster) -> Result<(), AddError> {
        let client = || self.client.clone();
        if let (Some(found), Some(expected)) = (&status.cluster_id, &roster.leader.cluster_id)
            && found != expected
        {
            let (found, expected) = (found.clone(), expected.clone());
            return Err(AddError::ClusterMismatch { client: client(), found, expected });
        }
        let fields = [
            ("name", &status.name, Some(&self.name)),
            ("peer address", &status.peer_address, Some(&self.peer)),
            ("client address", &status.client_address, Some(&self.client)),
            ("id", &status.node_id, self.id.as_ref()),
        ];
        let mismatch = fields.into_iter().find_map(|(what, found, expected)| {
            expected.filter(|expected| *expected != found).map(|expected| (what, found, expected))
        });
        let Some((what, found, expected)) = mismatch else { return Ok(()) };
        let (found, expected) = (found.clone(), expected.clone());
        Err(AddError::Mismatch { client: client(), what, found, expected })
    }
}
