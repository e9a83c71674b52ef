//! Replaces the data of etcd in a data folder by that of a node, at the start of `kvd etcd`.
//!
//! The takeover restores etcd's database into a temporary data folder. It then moves etcd's folder `member` into that
//! one, and the contents of that one into the data folder.
//!
//! Invariant (one owner): the first of these moves decides. Before it, etcd's data is in its place, and the next start
//! begins anew. After it, the temporary folder has etcd's files, and the next start completes the moves.
//!
//! In the nested layout, etcd's files stay below `member`. So a script that deletes `member` gets an empty folder,
//! which `etcdutl` demands.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::etcd::folder::EtcdFolder;
use super::{BackupError, NewNode, RestoreOptions, restore_with};
use crate::layout::{self, Contents, MEMBER};
use crate::store::Keep;

const UNFINISHED: &str = "takeover.part";

/// The name of etcd's folder `member` after the takeover.
const ASIDE: &str = "etcd.old";

/// The settings of a takeover.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options<'a> {
    /// The folder of etcd's log, if it is not the usual one.
    pub(crate) log_dir: Option<&'a Path>,
    pub(crate) nests: bool,
    /// Whether a restored member leaves out the other members, as etcd does with `--force-new-cluster`.
    pub(crate) is_alone: bool,
}

/// Whether [`run`] has work in this folder.
pub(crate) fn is_due(dir: &Path) -> bool {
    is_decided(dir) || Contents::of(dir) == Contents::Etcd
}

fn is_decided(dir: &Path) -> bool {
    [true, false].into_iter().any(|nests| aside(&dir.join(UNFINISHED), nests).exists())
}

fn aside(dir: &Path, nests: bool) -> PathBuf {
    if nests { dir.join(MEMBER).join(ASIDE) } else { dir.join(ASIDE) }
}

/// Takes over the folder of `node`. As in etcd, the recorded peer URL of the node counts, and not that of its settings.
pub(crate) fn run(node: &NewNode, options: Options<'_>) -> Result<(), BackupError> {
    let dir = &node.dir;
    let _lock = lock(dir).map_err(failed(dir, "lock it"))?;
    let _locked_database = if is_decided(dir) { None } else { Some(decide(node, options)?) };
    complete(dir).map_err(failed(dir, "move the files of takeover.part into it"))?;
    let kept = aside(dir, layout::data(dir) != *dir);
    tracing::warn!(
        "took over the data of etcd in {}. Its files are unchanged in {}, and get no further writes: remove them when \
         the node works",
        dir.display(),
        kept.display()
    );
    Ok(())
}

/// Keeps a second node from the same takeover.
fn lock(dir: &Path) -> io::Result<File> {
    let folder = File::open(dir)?;
    folder.try_lock()?;
    Ok(folder)
}

/// Fills the temporary folder, and moves etcd's files into it.
fn decide(node: &NewNode, options: Options<'_>) -> Result<EtcdFolder, BackupError> {
    let dir = &node.dir;
    let folder = EtcdFolder::open(dir, options.log_dir)?;
    convert(&folder, node, options)?;
    let moved = fs::rename(dir.join(MEMBER), aside(&dir.join(UNFINISHED), options.nests));
    moved.map_err(failed(dir, "move its folder member, which must not be a mount point"))?;
    Ok(folder)
}

fn convert(folder: &EtcdFolder, node: &NewNode, options: Options<'_>) -> Result<(), BackupError> {
    let Options { nests, is_alone, .. } = options;
    let dir = &node.dir;
    let own = folder.check_members()?;
    if !nests && aside(dir, nests).exists() {
        return Err(
            folder.refusal(&format!("move {ASIDE} out of the folder, because etcd's files need that name"))
        );
    }
    let no_url = || folder.refusal("a member has no valid peer URL: restore a snapshot with valid ones");
    let mut options = RestoreOptions { token: folder.token(), nests, ..RestoreOptions::default() };
    let unfinished = dir.join(UNFINISHED);
    let mut node =
        NewNode { dir: unfinished.clone(), peer_address: own.address().ok_or_else(no_url)?, ..node.clone() };
    if folder.members.len() > 1 && !is_alone {
        node.name.clone_from(&own.name);
        for member in &folder.members {
            options.initial_cluster.push((member.name.clone(), member.address().ok_or_else(no_url)?));
        }
        options.initial_cluster.sort();
    }
    let backup = folder.read(Keep::Everything)?;
    for warning in &backup.warnings {
        tracing::warn!("{warning}");
    }
    if unfinished.exists() {
        fs::remove_dir_all(&unfinished).map_err(failed(dir, "remove the files of an earlier attempt"))?;
    }
    if let Err(error) = restore_with(backup, &node, &options) {
        // A full disk must have room for etcd again.
        _ = fs::remove_dir_all(&unfinished);
        // The remedy of a restore is to empty the folder.
        let cause = match error {
            BackupError::Write { source, .. } => source.to_string(),
            BackupError::Store { reason, .. } => reason.to_string(),
            other => other.to_string(),
        };
        return Err(folder.refusal(&format!(
            "cannot write its copy to {UNFINISHED}: {cause}. Check that this user can write the folder, and that the disk \
             has room for the copy"
        )));
    }
    layout::mark(&unfinished).map_err(failed(dir, "write to it"))
}

/// Moves all files of the temporary folder into the data folder.
fn complete(dir: &Path) -> io::Result<()> {
    let unfinished = dir.join(UNFINISHED);
    let mut names = Vec::new();
    for file in unfinished.read_dir()? {
        names.push(file?.file_name());
    }
    // `member` keeps etcd from starting, and etcd's files enforce invariant `one owner`.
    names.sort_by_key(|name| (name != MEMBER, name == ASIDE));
    for name in names {
        fs::rename(unfinished.join(&name), dir.join(&name))?;
        File::open(dir)?.sync_all()?;
    }
    fs::remove_dir(unfinished)
}

fn failed(dir: &Path, doing: &'static str) -> impl FnOnce(io::Error) -> BackupError {
    move |error| {
        let text =
            format!("cannot {doing}: {error}. No data is lost: correct that, and start the node again");
        BackupError::Read { path: dir.to_owned(), source: io::Error::other(text) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_start_completes_an_interrupted_takeover() {
        for (nests, moved) in [(true, &[][..]), (false, &[]), (false, &[MEMBER]), (false, &[MEMBER, "log"])] {
            let folder = tempfile::tempdir().unwrap();
            let dir = folder.path();
            let unfinished = dir.join(UNFINISHED);
            if nests {
                layout::nest(&unfinished).unwrap();
            }
            fs::create_dir_all(layout::data(&unfinished).join("log")).unwrap();
            layout::mark(&unfinished).unwrap();
            assert!(!is_due(dir), "without etcd's files, the temporary folder can be incomplete");
            fs::create_dir(aside(&unfinished, nests)).unwrap();
            for name in moved {
                fs::rename(unfinished.join(name), dir.join(name)).unwrap();
            }
            assert!(is_due(dir));

            let text = String::new;
            let node =
                NewNode { dir: dir.to_owned(), name: text(), peer_address: text(), client_address: text() };
            run(&node, Options { nests: !nests, ..Options::default() }).unwrap();
            assert_eq!(Contents::of(dir), if nests { Contents::Nested } else { Contents::Flat });
            assert!(
                layout::data(dir).join("log").exists() && aside(dir, nests).exists() && !unfinished.exists()
            );
        }
    }
}
