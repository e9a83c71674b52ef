//! `kvctl export`: writes key-value pairs as JSON Lines, or as a directory of files.

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Args;
use kv_client::{Client, Scan};

use super::apply::export_directory;
use crate::jsonl::Pair;
use crate::options::{Global, ReadArgs};
use crate::output_file::{self, AtomicFile};
use crate::value::Key;
use crate::{format, output, progress};

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Output file, or - for standard output. The file is created or replaced only once the export is
    /// complete
    ///
    /// The export is a consistent view of the store at one revision, unaffected by concurrent writes. A key
    /// with a lease gets the field lease, which makes import skip it.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Write one file per key into this directory, for kvctl apply. Needs a --prefix that ends with /
    ///
    /// Keys with a lease are skipped, and a key that is not a safe path is an error. Only the owner can read new
    /// files, and replaced files keep their mode. In an existing directory, .git and files that equal their keys are left alone.
    #[arg(long, conflicts_with = "file", requires = "prefix")]
    dir: Option<PathBuf>,
    /// With --dir, replace files that differ from their keys, and delete files that have no key
    #[arg(long, requires = "dir")]
    force: bool,
    /// Export only keys with this prefix
    #[arg(long, default_value = "")]
    pub(crate) prefix: Key,
    #[command(flatten)]
    read: ReadArgs,
}

pub(crate) async fn export(client: &Client, global: &Global, args: ExportArgs) -> Result<()> {
    let Key(prefix) = args.prefix;
    let total = if prefix.is_empty() { estimate_key_count(client, global).await } else { None };
    let scan = client.clone().with_reads(args.read.options(client, global).await?).prefix(&prefix);
    if let Some(dir) = &args.dir {
        return export_directory(scan, &prefix, dir, args.force).await;
    }
    if output_file::is_stdout(&args.file) {
        return write_pairs(scan, total, &mut BufWriter::new(io::stdout().lock()), true).await;
    }
    let to_file = async {
        let mut file = AtomicFile::create(&args.file)?;
        write_pairs(scan, total, &mut file, false).await?;
        anyhow::Ok(file.finish()?)
    };
    to_file.await.with_context(|| args.file.display().to_string())
}

/// Returns the approximate number of keys, for the progress bar. Returns `None` if the first
/// endpoint does not answer.
async fn estimate_key_count(client: &Client, global: &Global) -> Option<u64> {
    let client = client.clone().with_deadline(global.grace());
    let status = client.status(global.endpoints.first()?).await.ok()?;
    Some(status.store.keys)
}

async fn write_pairs(
    mut scan: Scan,
    total: Option<u64>,
    out: &mut impl Write,
    is_stdout: bool,
) -> Result<()> {
    let started = Instant::now();
    let bar = progress::keys(total);
    let (mut keys, mut bytes) = (0_u64, 0);
    while let Some(page) = scan.next_page().await? {
        for record in &page.records {
            let pair = Pair::new(&record.key, Some(&record.value)).with_lease(record.meta.lease);
            if is_stdout {
                output::json(out, &pair)?;
            } else {
                format::json(out, &pair)?;
            }
            bytes += record.key.len() + record.value.len();
        }
        keys += page.records.len() as u64;
        bar.inc(page.records.len() as u64);
    }
    out.flush()?;
    bar.finish_and_clear();
    let (megabytes, seconds) = (bytes as f64 / 1e6, started.elapsed().as_secs_f64());
    say!("exported {keys} keys ({megabytes:.1} MB) in {seconds:.2} s");
    Ok(())
}
