//! Reads a directory of files as keys and values.
//!
//! Invariant (no silent skip): an entry that cannot be read is an error, because a missing file deletes its key.

use std::collections::BTreeMap;
use std::fs::{self, DirEntry, File};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use kv_client::command::Limits;
use rustix::fs::{Mode, OFlags};

use super::stored::{MAX_BYTES, MAX_KEYS};

pub(super) const GIT: &str = ".git";

#[derive(Default)]
pub(super) struct Directory {
    /// The contents of each file, by its key.
    pub(super) files: BTreeMap<Vec<u8>, Vec<u8>>,
    /// One of the symbolic links in the directory.
    pub(super) link: Option<PathBuf>,
}

impl Directory {
    pub(super) fn read(path: &Path, prefix: &[u8]) -> Result<Self> {
        let root = path.canonicalize().with_context(|| unreadable(path))?;
        let mut walk =
            Walk { root: &root, ancestors: Vec::new(), entries: 0, bytes: 0, found: Self::default() };
        walk.directory(path, &root, prefix)?;
        Ok(walk.found)
    }

    /// Git cannot store an empty directory, so an empty hidden file such as `.gitkeep` stands in for one.
    pub(super) fn is_empty(&self) -> bool {
        let is_hidden =
            |key: &[u8]| key.rsplit(|byte| *byte == b'/').next().is_some_and(|name| name.starts_with(b"."));
        self.files.iter().all(|(key, value)| value.is_empty() && is_hidden(key))
    }
}

struct Walk<'a> {
    root: &'a Path,
    /// The directories that are being read, without links in their paths.
    ancestors: Vec<PathBuf>,
    entries: usize,
    bytes: usize,
    found: Directory,
}

impl Walk<'_> {
    /// Reads the directory that the user knows as `shown`. The path `real` contains no links.
    fn directory(&mut self, shown: &Path, real: &Path, prefix: &[u8]) -> Result<()> {
        ensure!(
            !self.ancestors.iter().any(|ancestor| ancestor == real),
            "{} leads back to a directory that contains it: remove the link",
            shown.display()
        );
        self.ancestors.push(real.to_owned());
        // The kubelet keeps a volume's files in `..TIMESTAMP`, and links to each of them through `..data`.
        let is_volume = real.join("..data").is_symlink();
        let entries: Vec<_> =
            fs::read_dir(real).and_then(Iterator::collect).with_context(|| unreadable(shown))?;
        for entry in entries {
            let name = entry.file_name();
            if name == GIT || (is_volume && name.as_bytes().starts_with(b"..")) {
                continue;
            }
            self.entry(&entry, &shown.join(&name), [prefix, name.as_bytes()].concat())?;
        }
        self.ancestors.pop();
        Ok(())
    }

    fn entry(&mut self, entry: &DirEntry, shown: &Path, key: Vec<u8>) -> Result<()> {
        self.entries += 1;
        // Leave room for a subdirectory per file.
        ensure!(
            self.entries <= 2 * MAX_KEYS && self.bytes <= MAX_BYTES,
            "the directory has more than {MAX_KEYS} files or {} MiB, at {}: use each subdirectory on its own",
            MAX_BYTES >> 20,
            shown.display()
        );
        let mut real = entry.path();
        let mut kind = entry.file_type().with_context(|| unreadable(shown))?;
        if kind.is_symlink() {
            real = self.resolve(shown, &real)?;
            kind = real.metadata().with_context(|| unreadable(shown))?.file_type();
            self.found.link = Some(shown.to_owned());
        }
        if kind.is_dir() {
            return self.directory(shown, &real, &[&key[..], b"/"].concat());
        }
        ensure!(
            kind.is_file(),
            "{} is a pipe, socket or device (expected a file): remove it",
            shown.display()
        );
        let value = read_file(&real).with_context(|| unreadable(shown))?;
        self.bytes += value.len();
        self.found.files.insert(key, value);
        Ok(())
    }

    /// Returns the target of a link. A link into `.git` is refused too, because `.git/config` can hold a CI job's token.
    fn resolve(&self, shown: &Path, link: &Path) -> Result<PathBuf> {
        let target =
            link.canonicalize().with_context(|| format!("cannot follow the link {}", shown.display()))?;
        match target.strip_prefix(self.root) {
            Ok(inside) if !inside.iter().any(|name| name == GIT) => Ok(target),
            _ => bail!(
                "the link {} leads out of the directory or into .git: replace it with a copy, or remove it",
                shown.display()
            ),
        }
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    // The file may have been replaced with a link or a pipe since it was listed.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let limit = Limits::WIDE.value_bytes;
    let mut value = Vec::new();
    file.take(limit as u64 + 1).read_to_end(&mut value)?;
    ensure!(
        value.len() <= limit,
        "the file is too large for a value (over {limit} bytes): split or remove it"
    );
    Ok(value)
}

fn unreadable(path: &Path) -> String {
    format!("cannot read {}", path.display())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use super::*;

    /// Creates files that contain their own names, and links.
    fn create(files: &[&[u8]], links: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for name in files {
            let path = dir.path().join(OsStr::from_bytes(name));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, name).unwrap();
        }
        for (link, target) in links {
            symlink(target, dir.path().join(link)).unwrap();
        }
        dir
    }

    fn pairs(path: &Path) -> Vec<String> {
        let files = Directory::read(path, b"p/").unwrap().files;
        files.iter().map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii())).collect()
    }

    fn error(path: &Path) -> String {
        Directory::read(path, b"p/").err().unwrap().to_string()
    }

    #[test]
    fn every_file_outside_git_is_a_key() {
        let files: [&[u8]; _] = [b".git/config", b"a/.git", b"a/.gitignore", b"..b", b"caf\xe9"];
        let dir = create(&files, &[("c", "a")]);
        assert_eq!(
            pairs(dir.path()),
            ["p/..b=..b", "p/a/.gitignore=a/.gitignore", "p/c/.gitignore=a/.gitignore", r"p/caf\xe9=caf\xe9"]
        );
    }

    #[test]
    fn a_kubernetes_volume_has_each_key_once() {
        let links = [("..data", "..2027"), ("a", "..data/a"), ("b", "..data/b")];
        let dir = create(&[b"..2027/a", b"..2027/b/c"], &links);
        assert_eq!(pairs(dir.path()), ["p/a=..2027/a", "p/b/c=..2027/b/c"]);
    }

    #[test]
    fn an_entry_that_is_no_file_in_the_directory_is_an_error() {
        for (target, reason) in [
            ("../secret", "leads out of the directory"),
            ("..", "leads out of the directory"),
            (".git/config", "into .git"),
            (".", "leads back"),
            ("link", "cannot follow"),
            ("missing", "cannot follow"),
        ] {
            let dir = create(&[b"secret", b"in/.git/config"], &[("in/link", target)]);
            let message = error(&dir.path().join("in"));
            assert!(message.contains(reason) && message.contains("in/link"), "{message}");
        }
        let dir = create(&[], &[]);
        let _socket = UnixListener::bind(dir.path().join("socket")).unwrap();
        assert!(error(dir.path()).contains("socket is a pipe, socket or device"));
    }
}
