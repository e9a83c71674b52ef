//! `kvd snapshot convert`: writes a backup to a new file in kvd's or etcd's format.

use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::Path;

use kv_client::command::{PasswordHash, ROOT, Secret};
use kv_client::internal::escape::printable;
use raft_core::state_machine::StateMachine;

use super::{Backup, BackupError, etcd};
use crate::backup::format::{self, Contents};
use crate::layout::{self, MEMBER};
use crate::memory::Allowance;
use crate::node::atomic_file;
use crate::store::bcrypt;

const BUFFER_BYTES: usize = 256 << 10;

const GIB: u64 = 1 << 30;

/// The default of etcd's `--quota-backend-bytes`.
const ETCD_QUOTA: u64 = 2 * GIB;

/// The format to which [`convert`] converts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Conversion {
    /// The format of `kvctl snapshot save`.
    ToKvd,
    /// A snapshot that both `etcdutl` and `kvd` restore.
    ToEtcd {
        /// A new `root` password, which takes effect only in etcd. See [`Backup::needs_root_password`].
        root_password: Option<Secret>,
    },
}

impl Backup {
    /// Whether authentication is enabled and etcd cannot verify `root`'s password hash.
    #[must_use]
    pub fn needs_root_password(&self) -> bool {
        let access = self.store.access();
        access.is_enabled()
            && access.find(ROOT).is_some_and(|(_, hash)| hash.is_some_and(|hash| !bcrypt::is_bcrypt(hash)))
    }
}

/// Writes `backup` to `path`, atomically replacing any existing file, or to standard output if `path` is `-`. Returns a
/// report for the operator.
///
/// # Errors
/// Returns a [`BackupError`] if the backup cannot be converted or written. A partly written file never replaces `path`.
pub fn convert(
    backup: &Backup,
    path: &Path,
    conversion: &Conversion,
) -> Result<impl fmt::Display + use<>, BackupError> {
    let output_error = |source| BackupError::Output { path: path.to_owned(), source };
    let output = Output::check(backup.path(), path)?;
    let too_large = |source| BackupError::Read { path: backup.path().to_owned(), source };
    let contents = match conversion {
        Conversion::ToKvd => Contents::measure(backup.store.freeze()).map_err(output_error)?,
        Conversion::ToEtcd { root_password } => etcd_contents(backup, root_password.as_ref(), path)?,
    };
    output.reserve(contents.length()).map_err(too_large)?;
    output.write(|out| format::write(&contents, out))?;
    let (name, length) = (printable(&path.to_string_lossy()).into_owned(), contents.length());
    Ok(match conversion {
        Conversion::ToKvd => format!("{name}: written as a kvd backup, with {length} bytes"),
        Conversion::ToEtcd { root_password } => format!(
            "{name}: written as an etcd snapshot, with {length} bytes\n\n{}",
            restore_instructions(backup, length, root_password.is_some())
        ),
    })
}

/// Prepares an etcd snapshot for the file `path`.
pub(crate) fn etcd_contents(
    backup: &Backup,
    root_password: Option<&Secret>,
    path: &Path,
) -> Result<Contents, BackupError> {
    // etcd's format needs the keys sorted by revision.
    let sort_bytes = backup.store.stats().keys * size_of::<usize>() as u64;
    let too_large = |source| BackupError::Read { path: backup.path().to_owned(), source };
    Allowance::new(0).consume(sort_bytes).map_err(too_large)?;
    etcd::contents(&backup.store, root_password_hash(backup, root_password)?)
        .map_err(|source| BackupError::Output { path: path.to_owned(), source })
}

/// The destination that an output argument names.
pub(crate) enum Output<'a> {
    Stdout,
    File { path: &'a Path, directory: &'a Path },
}

impl<'a> Output<'a> {
    const STDOUT: &'static str = "-";

    pub(crate) fn is_stdout(path: &Path) -> bool {
        path.as_os_str() == Self::STDOUT
    }

    /// Where to print the report, so that it does not mix with the data written to `path`.
    pub(crate) fn report_stream(path: &Path) -> Box<dyn Write> {
        if Self::is_stdout(path) { Box::new(io::stderr()) } else { Box::new(io::stdout()) }
    }

    pub(crate) fn check(source: &Path, path: &'a Path) -> Result<Self, BackupError> {
        if Self::is_stdout(path) {
            if io::stdout().is_terminal() {
                let reason =
                    "the output is binary, but standard output is a terminal: redirect it, or name a file";
                return Err(BackupError::Options { reason: reason.to_owned() });
            }
            return Ok(Self::Stdout);
        }
        let output_error = |source| BackupError::Output { path: path.to_owned(), source };
        let directory =
            path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
        check_path(source, path, &directory.canonicalize().map_err(output_error)?)?;
        Ok(Self::File { path, directory })
    }

    /// Fails if the file would not fit in a directory that is held in memory.
    pub(crate) fn reserve(&self, bytes: u64) -> io::Result<()> {
        match self {
            Self::Stdout => Ok(()),
            Self::File { directory, .. } => Allowance::reserve_files(directory, bytes),
        }
    }

    /// `write` must flush.
    pub(crate) fn write(
        &self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        match self {
            Self::Stdout => write(&mut BufWriter::with_capacity(BUFFER_BYTES, io::stdout().lock()))
                .map_err(|source| BackupError::Output { path: Self::STDOUT.into(), source }),
            Self::File { path, .. } => write_file(path, write),
        }
    }
}

/// Rejects an output path that is inside the source. Also rejects a pipe, device or symlink, because the final rename
/// would replace it.
fn check_path(source: &Path, path: &Path, directory: &Path) -> Result<(), BackupError> {
    let full_path = directory.join(path.file_name().unwrap_or_default());
    // If the data is in a `member` subdirectory, protect only that subdirectory. The data directory around it may be a
    // container's only persistent storage, so output is allowed there.
    let member = source.join(MEMBER);
    let source =
        if matches!(layout::Contents::detect(source), layout::Contents::Nested | layout::Contents::Etcd) {
            &member
        } else {
            source
        };
    let problem = if source.canonicalize().is_ok_and(|source| full_path.starts_with(source)) {
        "is the source, or is inside the source directory"
    } else if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        "exists, but is not a regular file"
    } else {
        return Ok(());
    };
    Err(BackupError::Options { reason: format!("{}: {problem}: choose another path", path.display()) })
}

fn root_password_hash(
    backup: &Backup,
    password: Option<&Secret>,
) -> Result<Option<PasswordHash>, BackupError> {
    let reason = match password {
        None if backup.needs_root_password() => {
            "etcd cannot verify root's password hash: provide a new password".to_owned()
        }
        None => return Ok(None),
        Some(Secret(password)) => match bcrypt::hash(password, bcrypt::DEFAULT_COST) {
            None => format!(
                "invalid new root password ({} bytes): it must be 1 to {} bytes long and must not contain a NUL \
                 byte",
                password.len(),
                bcrypt::MAX_PASSWORD_BYTES
            ),
            hash => return Ok(hash),
        },
    };
    Err(BackupError::Options { reason })
}

/// Atomically creates or replaces a private file. `write` must flush.
fn write_file(path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> Result<(), BackupError> {
    // Use a fixed temporary name, so that the next run cleans up after an interrupted one.
    let temp_path = path.with_added_extension("kvd-unfinished");
    atomic_file::replace(path, &temp_path, |file| write(&mut BufWriter::with_capacity(BUFFER_BYTES, file)))
        .map_err(|source| BackupError::Output { path: path.to_owned(), source })
}

/// The `--quota-backend-bytes` that etcd needs for a snapshot of `length` bytes.
pub(crate) fn etcd_quota(length: u64) -> u64 {
    (length + length / 4).next_multiple_of(GIB).max(ETCD_QUOTA)
}

/// The users who need a new password in etcd.
pub(crate) fn lost_passwords(backup: &Backup, has_root_password: bool) -> Vec<String> {
    let users = backup.store.access().users_without_bcrypt().into_iter();
    users.filter(|name| !has_root_password || *name != ROOT).map(str::to_owned).collect()
}

pub(crate) const LOST_STAMPS: &str = "the time and the user of each change";

/// Names the roles that have limits, which etcd lacks.
pub(crate) fn lost_limits(backup: &Backup) -> Option<String> {
    let roles = Vec::from_iter(backup.store.access().limits().keys().map(|role| printable(role)));
    (!roles.is_empty()).then(|| format!("the limits of the roles {}", roles.join(", ")))
}

/// Warns that etcd ignores the login ids of certificates, if any user has one.
pub(crate) fn certificate_warning(backup: &Backup) -> Option<String> {
    let users = Vec::from_iter(backup.store.access().certificates().keys().map(|user| printable(user)));
    (!users.is_empty()).then(|| {
        format!(
            "The certificates of {} need etcd's --client-cert-auth. etcd goes by the name alone, so it also accepts those \
             of a deleted user whose name has returned.",
            users.join(", ")
        )
    })
}

/// Explains how to restore a snapshot of `length` bytes in etcd, and what is lost in the conversion.
fn restore_instructions(backup: &Backup, length: u64, has_root_password: bool) -> String {
    let quota = etcd_quota(length);
    let mut text = format!(
        "Restore it with etcdutl snapshot restore, and start etcd 3.5.18 or newer with --quota-backend-bytes={quota} or more.\n\
         etcd keeps the keys with their revisions and history, the leases, and the users and roles. It loses:\n\n  \
         the tokens, so clients log in again\n  \
         the elapsed time of each lease, so its TTL restarts, rounded up to seconds\n  \
         the ids of the cluster and its members, the alarms, and the sessions of kvctl and kv-client"
    );
    let users = lost_passwords(backup, has_root_password);
    if !users.is_empty() {
        let users = users.join(", ");
        text += &format!("\n  the passwords of {}: set new ones with etcdctl user passwd", printable(&users));
    }
    text.extend(backup.store.has_stamps().then(|| format!("\n  {LOST_STAMPS}")));
    text.extend(lost_limits(backup).map(|limits| format!("\n  {limits}")));
    text.extend(certificate_warning(backup).map(|warning| format!("\n\n{warning}")));
    let revision = backup.store.stats().revision;
    if let Some(used) =
        backup.origin.as_ref().map(|origin| origin.floor.highest_used).filter(|used| *used > revision)
    {
        text += &format!(
            "\n\nwarning: the cluster has used revisions up to {used}. To keep etcd from reusing them, restore with \
             --bump-revision {} or more, and --mark-compacted",
            used - revision
        );
    }
    text
}
