//! The arguments of `undo`. Every command that `undo` suggests is a [`Request`] turned back into arguments.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::{ArgGroup, Args, value_parser};
use kv_client::command::{RangeQuery, prefix_end};
use kv_client::internal::escape::shell_bytes;
use kv_client::internal::undo::Plan;
use kv_client::internal::undo::kubernetes::Namespace;

use crate::exit::Usage;
use crate::invocation::option;
use crate::value::{Key, key_to_change};

/// The default of the Kubernetes API server's `--etcd-prefix`.
pub(super) const REGISTRY: &[u8] = b"/registry/";

#[derive(Debug, Args)]
// The last occurrence of an option wins, so users can append a suggested option to their previous command.
#[command(group = ArgGroup::new("moment"), args_override_self = true)]
pub(crate) struct UndoArgs {
    /// The key
    #[arg(required_unless_present_any = ["namespace", "all"], requires = "moment")]
    key: Option<Key>,
    /// Undo changes to all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Undo changes to every key in the store
    #[arg(long, requires = "moment", conflicts_with_all = ["key", "prefix", "namespace", "etcd_prefix"])]
    all: bool,
    /// Restore a deleted Kubernetes namespace, by default as it was just before its last deletion
    #[arg(short, long, value_name = "NAME", conflicts_with_all = ["key", "prefix"], value_parser = parse_namespace)]
    namespace: Option<String>,
    /// The API server's --etcd-prefix [default: /registry]
    #[arg(long, value_name = "PREFIX", conflicts_with = "key")]
    etcd_prefix: Option<String>,
    /// Roll back to this revision, using the cluster's history. Find the last good revision with kvctl
    /// history
    #[arg(long = "rev", value_name = "REVISION", group = "moment", value_parser = value_parser!(u64).range(1..))]
    revision: Option<u64>,
    /// Roll back to this point in time (2026-03-01T14:05:00Z, "20m ago"), using the cluster's history or else the
    /// continuous backup
    #[arg(long, value_name = "TIME", group = "moment", allow_hyphen_values = true)]
    to_time: Option<String>,
    /// Roll back to this revision, using the cluster's history or else the continuous backup
    #[arg(long, value_name = "REVISION", group = "moment", value_parser = value_parser!(u64).range(1..))]
    to_revision: Option<u64>,
    /// Read this continuous backup instead of the history, as seen from this machine [default: the nodes' --backup-to]
    #[arg(long, value_name = "TARGET", conflicts_with = "revision")]
    from: Option<OsString>,
    /// When the unwanted changes ended: a revision, "now", or a time. Keys changed
    /// since then are left alone, so "now" also reverts later writes. If omitted, --rev assumes "now", while
    /// --to-time and --to-revision restore only deleted keys. With --namespace, "now" only restores the
    /// missing objects of a namespace that exists
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    as_of: Option<AsOf>,
    /// Directory for the plan file, from which an interrupted undo resumes [default: ~/.local/state/kvctl, or
    /// a temporary directory]
    #[arg(long, env = "KV_PLAN_DIR", value_name = "DIR")]
    plan_dir: Option<PathBuf>,
    /// Refuse to run on any other cluster
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,
    /// Apply the changes. Without this option, the command is a dry run
    #[arg(long)]
    yes: bool,
}

pub(crate) fn is_namespace_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

fn parse_namespace(name: &str) -> Result<String, &'static str> {
    if !is_namespace_name(name) {
        return Err("expected a namespace name: lowercase letters, digits and hyphens");
    }
    Ok(name.to_owned())
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) selection: Selection,
    pub(super) point: RestorePoint,
    pub(super) as_of: Option<AsOf>,
    pub(super) from: Option<OsString>,
    pub(super) plan_dir: Option<PathBuf>,
    pub(super) cluster_id: Option<String>,
    pub(super) should_apply: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum Selection {
    Key(Vec<u8>),
    Prefix(Vec<u8>),
    Namespace(Namespace),
}

/// The restore point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RestorePoint {
    /// `--rev`, which only the history answers.
    History(u64),
    /// `--to-revision`.
    Revision(u64),
    /// `--to-time`, as it was typed.
    Time(String),
    /// Just before a namespace's last deletion.
    BeforeDeletion,
}

/// When the unwanted changes ended (`--as-of`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AsOf {
    Revision(u64),
    Time(String),
    Now,
}

impl From<String> for AsOf {
    fn from(text: String) -> Self {
        match text.trim() {
            "now" => Self::Now,
            number => number.parse().map_or_else(|_| Self::Time(text.clone()), Self::Revision),
        }
    }
}

impl TryFrom<UndoArgs> for Request {
    type Error = Usage;

    fn try_from(args: UndoArgs) -> Result<Self, Usage> {
        let key = key_to_change(args.key)?;
        let selection = match args.namespace {
            Some(name) => {
                let prefix = args.etcd_prefix.as_deref().map_or_else(|| REGISTRY.to_vec(), key_prefix);
                Selection::Namespace(Namespace::new(&prefix, &name))
            }
            None if args.prefix || args.all => Selection::Prefix(key),
            None => Selection::Key(key),
        };
        let point = match (args.revision, args.to_revision, args.to_time) {
            (Some(revision), ..) => RestorePoint::History(revision),
            (_, Some(revision), _) => RestorePoint::Revision(revision),
            (.., Some(time)) => RestorePoint::Time(time),
            (None, None, None) => RestorePoint::BeforeDeletion,
        };
        match (&selection, &point, &args.as_of) {
            (Selection::Namespace(_), _, Some(AsOf::Revision(_) | AsOf::Time(_))) => {
                Err(Usage("--namespace always undoes the whole deletion: remove --as-of"))
            }
            (_, RestorePoint::History(revision), Some(AsOf::Revision(as_of))) if as_of < revision => {
                Err(Usage(
                    "--as-of is before --rev: use the revision of the last unwanted change, or a later one",
                ))
            }
            _ => Ok(Self {
                selection,
                point,
                as_of: args.as_of,
                from: args.from,
                plan_dir: args.plan_dir,
                cluster_id: args.cluster_id,
                should_apply: args.yes,
            }),
        }
    }
}

/// Like the API server, adds missing slashes at both ends and drops repeated ones.
fn key_prefix(etcd_prefix: &str) -> Vec<u8> {
    let segments = etcd_prefix.split('/').filter(|segment| !segment.is_empty());
    segments.fold("/".to_owned(), |prefix, segment| prefix + segment + "/").into_bytes()
}

impl Selection {
    /// A range that contains all selected keys.
    pub(crate) fn range(&self) -> RangeQuery {
        let (start, end) = match self {
            Self::Key(key) => (key, [&key[..], &[0]].concat()),
            Self::Prefix(prefix) | Self::Namespace(Namespace { prefix, .. }) => (prefix, prefix_end(prefix)),
        };
        RangeQuery { start: start.clone(), end, ..RangeQuery::default() }
    }

    pub(super) const fn namespace(&self) -> Option<&Namespace> {
        match self {
            Self::Namespace(namespace) => Some(namespace),
            Self::Key(_) | Self::Prefix(_) => None,
        }
    }
}

impl RestorePoint {
    pub(super) const fn revision(&self) -> Option<u64> {
        match self {
            Self::History(revision) | Self::Revision(revision) => Some(*revision),
            Self::Time(_) | Self::BeforeDeletion => None,
        }
    }
}

impl Request {
    /// Whether the undo of a key or prefix reverts puts too, and not only deletes.
    pub(super) const fn reverts_puts(&self) -> bool {
        self.selection.namespace().is_none()
            && (self.as_of.is_some() || matches!(self.point, RestorePoint::History(_)))
    }

    /// Returns the request that applies `plan`, with relative times and "now" pinned to the plan's revisions.
    pub(super) fn for_apply(&self, plan: &Plan) -> Self {
        let mut request = self.dry_run_at(plan, plan.revision);
        request.should_apply = true;
        if self.reverts_puts() {
            request.as_of = Some(AsOf::Revision(plan.as_of));
        }
        request
    }

    /// Returns a dry-run request for `revision` that has the same meaning and sources as this one.
    pub(super) fn dry_run_at(&self, plan: &Plan, revision: u64) -> Self {
        let may_read_backup = plan.is_from_backup()
            || self.from.is_some()
            || matches!(self.point, RestorePoint::Revision(_) | RestorePoint::Time(_));
        let point =
            if may_read_backup { RestorePoint::Revision(revision) } else { RestorePoint::History(revision) };
        Self { point, should_apply: false, ..self.clone() }
    }

    /// Returns a dry-run request for the restore point of `plan`, with `--as-of now`.
    pub(super) fn dry_run_through_now(&self, plan: &Plan) -> Self {
        Self { as_of: Some(AsOf::Now), ..self.dry_run_at(plan, plan.revision) }
    }

    /// Formats the request as `kvctl` arguments, quoted for a shell.
    pub(super) fn arguments(&self) -> String {
        let mut words = vec!["undo".to_owned()];
        let mut trailing_key = None;
        match &self.selection {
            Selection::Prefix(prefix) if prefix.is_empty() => words.push("--all".to_owned()),
            Selection::Key(key) | Selection::Prefix(key) if key.starts_with(b"-") => trailing_key = Some(key),
            Selection::Key(key) | Selection::Prefix(key) => words.push(shell_bytes(key)),
            Selection::Namespace(namespace) => {
                words.push(option("--namespace", &namespace.name));
                if namespace.prefix != REGISTRY {
                    words.push(option("--etcd-prefix", &namespace.prefix));
                }
            }
        }
        if matches!(&self.selection, Selection::Prefix(prefix) if !prefix.is_empty()) {
            words.push("--prefix".to_owned());
        }
        match &self.point {
            RestorePoint::History(revision) => words.push(format!("--rev {revision}")),
            RestorePoint::Revision(revision) => words.push(format!("--to-revision {revision}")),
            RestorePoint::Time(time) => words.push(option("--to-time", time)),
            RestorePoint::BeforeDeletion => {}
        }
        words.extend(self.from.iter().map(|target| option("--from", target.as_bytes())));
        words.extend(self.plan_dir.iter().map(|dir| option("--plan-dir", dir.as_os_str().as_bytes())));
        words.extend(self.cluster_id.iter().map(|id| option("--cluster-id", id)));
        // Keep this order: scripts extract `--yes --as-of REVISION` from a dry run's output.
        if self.should_apply {
            words.push("--yes".to_owned());
        }
        match &self.as_of {
            Some(AsOf::Revision(revision)) => words.push(format!("--as-of {revision}")),
            Some(AsOf::Time(time)) => words.push(option("--as-of", time)),
            Some(AsOf::Now) => words.push("--as-of now".to_owned()),
            None => {}
        }
        words.extend(trailing_key.map(|key| format!("-- {}", shell_bytes(key))));
        words.join(" ")
    }
}
