//! Prints the snapshots of a node, and the keys in them.

use std::io::Write;
use std::path::{Path, PathBuf};

use kv_client::command::KeyValue;
use kv_client::format::{self, Format};
use kv_client::internal::escape::printable;
use kv_client::jsonl::Pair;
use raft_core::fs::StdFs;
use raft_core::snapshot::SnapshotInfo;
use raft_snapshot::{Inspected, Options};
use serde_json::{Value, json};

use super::{InspectError, checked_subdir, member_table, members};
use crate::memory::Allowance;
use crate::node::data_dir::SNAPSHOTS;
use crate::store::{Keep, Loaded};

/// A snapshot with its restored state, or with the reason why the snapshot is corrupt.
struct Restored {
    path: PathBuf,
    contents: Result<(SnapshotInfo, Loaded), String>,
}

impl Restored {
    fn load(
        Inspected { path, contents, uncompressed_bytes, .. }: Inspected,
        keep: Keep,
    ) -> Result<Self, InspectError> {
        let allowance = Allowance::new(uncompressed_bytes);
        let contents = contents.map_err(|error| error.to_string()).and_then(|(info, reader)| {
            let loaded = Loaded::read(&mut allowance.meter(reader), keep);
            Ok((info, loaded.map_err(|error| format!("{}: {error}", path.display()))?))
        });
        allowance.check().map_err(InspectError::Memory)?;
        Ok(Self { path, contents })
    }
}

fn read(dir: &Path) -> Result<Vec<Inspected>, InspectError> {
    Ok(raft_snapshot::inspect(&checked_subdir(dir, SNAPSHOTS)?, &StdFs, Options::default())?)
}

/// Prints all completed snapshots, oldest first. In JSON, each snapshot is one line.
///
/// # Errors
/// The files cannot be read, or the output cannot be written. See [`InspectError`].
pub fn snapshots(dir: &Path, output: Format, out: &mut impl Write) -> Result<bool, InspectError> {
    let (mut is_intact, mut count) = (true, 0);
    for inspected in read(dir)? {
        let snapshot = Restored::load(inspected, Keep::Summary)?;
        is_intact &= snapshot.contents.is_ok();
        count += 1;
        match output {
            Format::Json => format::json(out, &to_json(&snapshot))?,
            _ => print(&snapshot, out)?,
        }
    }
    if count == 0 && output != Format::Json {
        writeln!(
            out,
            "There is no snapshot in {}",
            printable(&checked_subdir(dir, SNAPSHOTS)?.to_string_lossy())
        )?;
    }
    Ok(is_intact)
}

fn print(Restored { path, contents }: &Restored, out: &mut impl Write) -> Result<(), InspectError> {
    let (info, loaded) = match contents {
        Ok(contents) => contents,
        Err(corruption) => return Ok(writeln!(out, "damaged: {}\n", printable(corruption))?),
    };
    let stats = loaded.summary.stats;
    writeln!(out, "{}", printable(&path.to_string_lossy()))?;
    writeln!(out, "  last entry  {} in term {}", info.meta.last.index, info.meta.last.term)?;
    writeln!(out, "  size        {} bytes, with {} bytes of keys and values", info.length, stats.bytes)?;
    writeln!(out, "  digest      {}", hex(&info.digest))?;
    writeln!(out, "  keys        {}", stats.keys)?;
    writeln!(out, "  revisions   {} to {}", stats.oldest_revision, stats.revision)?;
    writeln!(out, "  leases      {}", stats.leases)?;
    writeln!(out, "  sessions    {}", stats.sessions)?;
    if let Some(configuration) = &info.meta.configuration {
        writeln!(
            out,
            "  members     {}, since entry {}\n",
            configuration.members().len(),
            info.meta.configuration_index
        )?;
        writeln!(out, "{}", member_table(configuration))?;
    }
    Ok(writeln!(out)?)
}

fn to_json(Restored { path, contents }: &Restored) -> Value {
    let file = path.file_name().unwrap_or_default().display().to_string();
    let (info, loaded) = match contents {
        Ok(contents) => contents,
        Err(corruption) => return json!({ "file": file, "damage": corruption }),
    };
    let stats = loaded.summary.stats;
    json!({
        "file": file,
        "last_index": info.meta.last.index.0,
        "last_term": info.meta.last.term.0,
        "bytes": info.length,
        "digest": hex(&info.digest),
        "keys": stats.keys,
        "revision": stats.revision,
        "oldest_revision": stats.oldest_revision,
        "leases": stats.leases,
        "sessions": stats.sessions,
        "configuration_index": info.meta.configuration_index.0,
        "members": info.meta.configuration.as_deref().map(members).unwrap_or_default(),
    })
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Prints the keys and values of the newest intact snapshot, like `kvctl get --prefix ""`.
///
/// # Errors
/// The files cannot be read, or the output cannot be written. See [`InspectError`].
pub fn keys(dir: &Path, output: Format, out: &mut impl Write) -> Result<bool, InspectError> {
    let mut is_intact = true;
    for inspected in read(dir)?.into_iter().rev() {
        let Ok((_, Loaded { store, .. })) = Restored::load(inspected, Keep::NewestRevision)?.contents else {
            is_intact = false;
            continue;
        };
        if output == Format::Json {
            for KeyValue { key, value, meta } in store.keys() {
                format::json(out, &Pair::new(key, Some(value)).with_meta(meta))?;
            }
        } else {
            let row = |KeyValue { key, value, meta }: KeyValue<'_>| {
                [
                    format::cell(key),
                    format::cell(value),
                    meta.mod_revision.to_string(),
                    meta.version.to_string(),
                ]
            };
            writeln!(
                out,
                "{}",
                format::table(["KEY", "VALUE", "REVISION", "VERSION"], store.keys().map(row))
            )?;
        }
        break;
    }
    Ok(is_intact)
}
