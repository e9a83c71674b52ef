//! `kvctl undo`: reverses unwanted changes by writing earlier values back into the running cluster. An undo follows a
//! *plan*, which has one *step* per key.
//!
//! The `source` module turns the MVCC history or the continuous backup into a stream of steps. A dry run only prints them. With `--yes`,
//! they are first saved to a plan file, because the undo's own writes can trigger compaction of the history that the
//! steps come from.

mod backup;
mod conflicts;
mod history;
mod kubernetes;
mod namespace;
mod objects;
mod plan_file;
mod range;
mod report;
mod request;
mod source;
mod storage;
mod transaction;

use std::ffi::OsString;

use anyhow::Result;
use kv_client::Client;
use kv_client::command::RangeQuery;
use kv_client::internal::undo::Plan;

use crate::backup_reader::configured_target;
use crate::diagnosis::fetch_statuses;
use crate::exit::Kind;
use crate::options::Global;
pub(crate) use kubernetes::needs_own_revision;
use request::{AsOf, Request};
pub(crate) use request::{Selection, UndoArgs, is_namespace_name};

/// One run of the command.
struct Undo<'a> {
    client: &'a Client,
    global: &'a Global,
    request: Request,
    /// `None` if no node responded to the status request.
    cluster_id: Option<String>,
    /// The location of the continuous backup.
    backup: Option<OsString>,
}

pub(crate) async fn undo(client: &Client, global: &Global, args: UndoArgs) -> Result<()> {
    let request = Request::try_from(args)?;
    // Fail early on connection or permission errors, before the slow planning starts.
    newest_revision(client, &request.selection.range()).await?;
    let nodes = fetch_statuses(client, global).await;
    let statuses = || nodes.iter().flat_map(|node| &node.status);
    let cluster_ids = || statuses().filter_map(|status| status.cluster_id.clone());
    if let Some(expected) = &request.cluster_id {
        check_cluster(expected, &Vec::from_iter(cluster_ids()))?;
    }
    let backup = request.from.clone().or_else(|| configured_target(&nodes));
    let undo = Undo { client, global, request, cluster_id: cluster_ids().next(), backup };
    match &undo.request.selection {
        Selection::Key(_) | Selection::Prefix(_) => range::undo(&undo).await,
        Selection::Namespace(namespace) => namespace::undo(&undo, namespace).await,
    }
}

/// The dry run that undoes one revision of a key or prefix from the continuous backup.
pub(super) fn revision_arguments(
    key: &[u8],
    is_prefix: bool,
    revision: u64,
    from: Option<OsString>,
) -> String {
    let selection = if is_prefix { Selection::Prefix(key.to_vec()) } else { Selection::Key(key.to_vec()) };
    let point = request::RestorePoint::Revision(revision - 1);
    let as_of = Some(AsOf::Revision(revision));
    Request { selection, point, as_of, from, plan_dir: None, cluster_id: None, should_apply: false }
        .arguments()
}

fn check_cluster(expected: &str, found: &[String]) -> Result<()> {
    if found.is_empty() {
        return Err(Kind::Unavailable.error("no node reports its cluster ID, so nothing was changed"));
    }
    match found.iter().find(|id| *id != expected) {
        Some(other) => Err(Kind::ConditionFailed.error(format!(
            "the endpoints belong to cluster {other} (expected {expected}), so nothing was changed: check --endpoints"
        ))),
        None => Ok(()),
    }
}

impl Undo<'_> {
    /// The command line that runs `request` on this cluster.
    fn command(&self, request: &Request) -> String {
        self.global.command(&request.arguments())
    }

    fn suggest_later_revision(&self, plan: &Plan) {
        let Some(later) = plan.later_revision else { return };
        say!("to include the newer keys: {}", self.command(&self.request.dry_run_at(plan, later)));
        if self.request.selection.namespace().is_some() {
            let selection = Selection::Key(b"KEY".to_vec());
            let by_key =
                Request { selection, as_of: Some(AsOf::Now), ..self.request.dry_run_at(plan, later) };
            say!(
                "note: --namespace overwrites no object, so if an older version is already back, undo it by its key: {}",
                self.command(&by_key)
            );
        }
    }
}

/// Reads at most one key of the range, and returns the revision of the store.
pub(super) async fn newest_revision(client: &Client, range: &RangeQuery) -> Result<u64, kv_client::Error> {
    Ok(client.range(RangeQuery { limit: 1, keys_only: true, ..range.clone() }).await?.revision)
}
