//! `kvctl export --dir`: writes the directory in which `kvctl apply` finds no difference.
//!
//! Invariant (inside the directory): every key is checked to be a plain relative path, and the directory to contain no
//! link, before the first file changes.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use kv_client::Scan;

use super::directory::{Directory, GIT};
use super::plan::Plan;
use super::stored::Stored;
use crate::exit::Kind;
use crate::format;
use crate::output_file::AtomicFile;

/// Owner-only permissions, like those of an exported file.
const DIRECTORY_MODE: u32 = 0o700;

/// The longest file name on common file systems.
const MAX_NAME_BYTES: usize = 255;

/// The number of files that a refusal lists.
const LISTED_FILES: usize = 10;

pub(crate) async fn export_directory(scan: Scan, prefix: &[u8], dir: &Path, force: bool) -> Result<()> {
    super::check_prefix(prefix)?;
    let stored = Stored::read(scan).await?;
    if stored.keys.is_empty() {
        return Err(Kind::KeyNotFound.error("the prefix has no key without a lease, so nothing was exported"));
    }
    for key in stored.keys.keys() {
        check_path(&key[prefix.len()..]).with_context(|| unsafe_key(key))?;
        check_parents(key, &stored).with_context(|| unsafe_key(key))?;
    }
    create_directories(dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
    let existing = Directory::read(dir, prefix)?;
    let Plan { changes, .. } = Plan::new(prefix, &existing, &stored);
    if let Some(link) = existing.link.as_ref().filter(|_| !changes.is_empty()) {
        bail!(
            "{} is a symbolic link, so nothing was exported: remove it, or use another directory",
            link.display()
        );
    }
    let lost: Vec<_> = changes.iter().filter(|change| change.file.is_some()).collect();
    if !force && !lost.is_empty() {
        let names = lost.iter().take(LISTED_FILES).map(|change| format::text(&change.key[prefix.len()..]));
        return Err(Kind::ConditionFailed.error(format!(
            "the export would replace or delete {} files in {}, including {}; nothing was exported: commit or copy \
             them, then add --force",
            lost.len(),
            dir.display(),
            names.collect::<Vec<_>>().join(", ")
        )));
    }
    try_names(dir, prefix, &stored)?;
    // Delete first, because a file may have to become a directory, or the reverse.
    for change in lost.iter().filter(|change| change.stored.is_none()) {
        let name = file_name(prefix, change.key);
        delete(dir, name).with_context(|| format!("cannot delete {}", dir.join(name).display()))?;
        say!("deleted {}", format::text(name.as_os_str().as_bytes()));
    }
    for change in &changes {
        let Some(value) = change.stored else { continue };
        let name = file_name(prefix, change.key);
        let path = dir.join(name);
        write(&path, value).with_context(|| format!("cannot write {}", path.display()))?;
        if change.file.is_some() {
            say!("replaced {}", format::text(name.as_os_str().as_bytes()));
        }
    }
    say!("exported {} keys, and skipped {} that have a lease", stored.keys.len(), stored.leased.len());
    Ok(())
}

fn unsafe_key(key: &[u8]) -> String {
    format!("nothing was exported: rename the key \"{}\", or export JSON Lines", format::text(key))
}

fn file_name<'a>(prefix: &[u8], key: &'a [u8]) -> &'a Path {
    Path::new(OsStr::from_bytes(&key[prefix.len()..]))
}

/// Checks that the part of a key after the prefix is a path inside the directory, and that `apply` reads it.
fn check_path(path: &[u8]) -> Result<()> {
    for name in path.split(|byte| *byte == b'/') {
        ensure!(!name.is_empty(), "a file name cannot be empty, as after a final or repeated /");
        ensure!(!name.contains(&0), "a file name cannot contain a NUL byte");
        ensure!(name.len() <= MAX_NAME_BYTES, "a file name cannot be longer than {MAX_NAME_BYTES} bytes");
        // On a case-insensitive file system, `.GIT/hooks` is inside the repository.
        let is_reserved = matches!(name, b"." | b"..") || name.eq_ignore_ascii_case(GIT.as_bytes());
        ensure!(!is_reserved, "a file cannot be named {}", format::text(name));
    }
    Ok(())
}

fn check_parents(key: &[u8], stored: &Stored) -> Result<()> {
    let mut parents = (0..key.len()).filter(|at| key[*at] == b'/').map(|at| &key[..at]);
    match parents.find(|parent| stored.keys.contains_key(*parent)) {
        Some(parent) => bail!("the key \"{}\" cannot be both a file and a directory", format::text(parent)),
        None => Ok(()),
    }
}

/// Creates the files empty in a temporary directory, because only the file system knows which names it refuses, and
/// which it considers equal, such as `a` and `A`.
fn try_names(dir: &Path, prefix: &[u8], stored: &Stored) -> Result<()> {
    let temporary =
        tempfile::tempdir_in(dir).with_context(|| format!("cannot write to {}", dir.display()))?;
    // If a crash leaves these files behind, neither git nor `apply` sees them.
    let root = temporary.path().join(GIT);
    for key in stored.keys.keys() {
        let path = root.join(file_name(prefix, key));
        create_parents(&path).and_then(|()| File::create_new(&path)).with_context(|| unsafe_key(key))?;
    }
    let created = Directory::read(&root, prefix)?;
    match stored.keys.keys().find(|key| !created.files.contains_key(&key[..])) {
        Some(key) => Err(anyhow!("the file system spells its path differently").context(unsafe_key(key))),
        None => Ok(()),
    }
}

fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)
}

fn create_parents(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), create_directories)
}

/// Deletes a file, and the subdirectories that this leaves empty.
fn delete(dir: &Path, name: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(name))?;
    for parent in name.ancestors().skip(1) {
        if parent.as_os_str().is_empty() || fs::remove_dir(dir.join(parent)).is_err() {
            break;
        }
    }
    Ok(())
}

fn write(path: &Path, value: &[u8]) -> io::Result<()> {
    create_parents(path)?;
    if path.is_dir() {
        fs::remove_dir(path)?;
    }
    let replaced = path.metadata().ok();
    let mut file = AtomicFile::create(path)?;
    file.write_all(value)?;
    file.finish()?;
    // Git tracks the executable bit, and another user's service may read the file.
    replaced.map_or(Ok(()), |replaced| fs::set_permissions(path, replaced.permissions()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_relative_path_is_exported() {
        let long = "x".repeat(MAX_NAME_BYTES + 1);
        for path in ["a", "a/b", "..a", ".gitignore", "a b\n", "a\\b", &long[1..]] {
            check_path(path.as_bytes()).unwrap();
        }
        for path in ["", "/a", "a/", "a//b", ".", "..", "a/../b", "a/./b", "a\0", ".git", "a/.GIT/b", &long] {
            assert!(check_path(path.as_bytes()).is_err(), "{path:?}");
        }
    }
}
