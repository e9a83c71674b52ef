//! `kvctl apply`: makes the keys under a prefix equal to a directory of files, in one transaction.
//!
//! `directory` reads the files and `stored` the keys. `plan` compares the two, and `report` prints the result. `export`
//! is the opposite direction, `kvctl export --dir`.

mod directory;
mod export;
mod plan;
mod report;
mod stored;

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use kv_client::command::{RangeQuery, prefix_end};
use kv_client::internal::escape::shell_bytes;
use kv_client::{Client, Error};
use tokio::task::spawn_blocking;

use crate::exit::{Kind, Usage};
use crate::format;
use crate::invocation::option;
use crate::options::Global;
use crate::value::Key;
use directory::Directory;
pub(super) use export::export_directory;
use plan::{Guards, Plan, PlanId};
use stored::Stored;

/// How often the transaction is sent if only new leased keys make it fail.
const MAX_ATTEMPTS: usize = 20;

const DETAILS: &str = "\
Each file is one key: DIR/db/url becomes PREFIX + db/url, byte for byte. Keys without a file are deleted, and unchanged
keys are not written. All changes form one revision, of at most 3 MiB. If somebody changes, creates or deletes a key
under the prefix meanwhile, nothing is written, and the exit code is 4.

Keys with a lease are left alone, and a file for such a key is an error. Anything named .git is skipped, as are the
internal entries of a Kubernetes ConfigMap or Secret volume. Symbolic links must stay inside the directory. A missing,
empty or partly unreadable directory is an error.

Examples:
  kvctl export --dir config --prefix pay/config/         # create the directory from the keys
  kvctl apply config --prefix pay/config/                # show the difference, and the command that applies it
  kvctl apply config --prefix pay/config/ --yes          # apply without a review
  kvctl apply config --prefix pay/config/ --exit-code    # detect drift in CI";

#[derive(Debug, Args)]
#[command(after_help = DETAILS)]
pub(crate) struct ApplyArgs {
    /// Directory with one file per key
    dir: PathBuf,
    /// Prefix of the keys, which must end with /
    #[arg(long)]
    pub(crate) prefix: Key,
    /// Apply the changes. Without this option, the command is a dry run
    #[arg(long)]
    yes: bool,
    /// Fail if the keys or files have changed since the dry run that printed this ID
    #[arg(long, value_name = "ID")]
    plan: Option<PlanId>,
    /// Exit with 10 if the dry run finds a difference
    #[arg(long, conflicts_with = "yes")]
    exit_code: bool,
}

impl ApplyArgs {
    /// The command line of the dry run.
    fn dry_run(&self, global: &Global) -> String {
        let dir = self.dir.as_os_str().as_bytes();
        let dot = if dir.starts_with(b"-") { "./" } else { "" };
        global.command(&format!("apply {dot}{} {}", shell_bytes(dir), option("--prefix", &self.prefix.0)))
    }

    /// The error for a plan that is out of date.
    fn conflict(&self, global: &Global, stored: &Stored, revision: u64, otherwise: &str) -> anyhow::Error {
        let cause = match stored.keys.values().find(|record| record.meta.mod_revision > revision) {
            Some(record) => format!(
                "the key \"{}\" was written meanwhile, at revision {}",
                format::text(&record.key),
                record.meta.mod_revision
            ),
            None => otherwise.to_owned(),
        };
        let dry_run = self.dry_run(global);
        Kind::ConditionFailed
            .error(format!("{cause}, so nothing was changed; to review the new plan: {dry_run}"))
    }
}

pub(crate) async fn apply(client: &Client, global: &Global, args: ApplyArgs) -> Result<u8> {
    let Key(prefix) = &args.prefix;
    check_prefix(prefix)?;
    let read_files = {
        let dir = args.dir.clone();
        let prefix = prefix.clone();
        move || Directory::read(&dir, &prefix)
    };
    let directory = spawn_blocking(read_files).await??;
    ensure!(
        !directory.is_empty(),
        "the directory {} has no files, so nothing was changed: check the path. To delete all keys, use kvctl del --prefix",
        args.dir.display()
    );
    let stored = Stored::read(client.prefix(prefix)).await?;
    let plan = Plan::new(prefix, &directory, &stored);
    plan.check_leases(&stored)?;
    if plan.changes.is_empty() {
        report::no_changes(global, &plan)?;
        return Ok(0);
    }
    if let Some(reviewed) = args.plan.filter(|reviewed| *reviewed != plan.id()) {
        let otherwise = "a key was deleted or a file has changed since the dry run";
        return Err(args.conflict(global, &stored, reviewed.revision, otherwise));
    }
    plan.check_size()?;
    if args.yes {
        let revision = write(client, global, &args, &plan).await?;
        report::applied(global, &plan, revision)?;
        return Ok(0);
    }
    report::planned(global, &plan, format!("{} --yes --plan {}", args.dry_run(global), plan.id()))?;
    Ok(if args.exit_code { Kind::Drift.into() } else { 0 })
}

/// Refuses a prefix that would select other keys than those of one directory.
fn check_prefix(prefix: &[u8]) -> Result<(), Usage> {
    if prefix.iter().all(|byte| *byte == b'/') {
        return Err(Usage(
            "--prefix is empty or only /, as from an unset variable: name the keys' directory, such as pay/config/",
        ));
    }
    if !prefix.ends_with(b"/") {
        return Err(Usage("--prefix must end with /, because pay/config would also match pay/config-old/"));
    }
    Ok(())
}

/// Writes the plan, and returns its revision. The client's session makes a retry after a lost response return the first
/// outcome, so the plan never conflicts with its own write.
async fn write(client: &Client, global: &Global, args: &ApplyArgs, plan: &Plan<'_>) -> Result<u64> {
    let mut guards = Guards::new(plan.prefix, plan.stored);
    let keys_only = RangeQuery {
        start: plan.prefix.to_vec(),
        end: prefix_end(plan.prefix),
        keys_only: true,
        ..RangeQuery::default()
    };
    for _ in 0..MAX_ATTEMPTS {
        match client.wide_transaction(plan.transaction(&guards)).await {
            Ok(response) if response.value.succeeded => return Ok(response.revision),
            // The results of many deletes do not fit into the session, but only the outcome matters.
            Err(Error::ResultsLost { revision, succeeded: true }) => return Ok(revision),
            Ok(_) | Err(Error::ResultsLost { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        let current = Stored::read(client.scan(keys_only.clone())).await?;
        if !current.revisions().eq(plan.stored.revisions()) {
            return Err(args.conflict(
                global,
                &current,
                plan.stored.revision(),
                "a key was deleted meanwhile",
            ));
        }
        plan.check_leases(&current)?;
        guards = Guards::new(plan.prefix, &current);
    }
    Err(Kind::ConditionFailed.error(format!(
        "new keys with a lease appeared under the prefix during each of {MAX_ATTEMPTS} attempts, so nothing was \
         changed: try again, or keep locks under another prefix"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_names_one_directory() {
        for prefix in ["pay/config/", "/pay/"] {
            check_prefix(prefix.as_bytes()).unwrap();
        }
        for prefix in ["", "/", "//", "pay/config", "pay/\r"] {
            check_prefix(prefix.as_bytes()).unwrap_err();
        }
    }
}
