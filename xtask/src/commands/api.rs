//! `api`: checks that the library crates' public API is backward compatible with the last release.
//!
//! The `rustdoc` module loads each crate's rustdoc JSON, and `exports` finds the public paths of its items. `facts` describes each
//! item in lines of text, using `signatures` to format types. `listing` compares these lines with the released API in
//! `xtask/api`, which has one file (a *listing*) per crate.

mod exports;
mod facts;
mod listing;
mod rustdoc;
mod signatures;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};

use self::listing::Listing;
use crate::command::display_path;
use crate::workspace;

const ADVICE: &str = "\
Programs that use the last release may no longer compile.
* If an item is gone or has changed, restore it, and give the new form a new name. A re-export or a
  #[deprecated] wrapper in the module `compat` is enough.
* If a type has a new field or variant, put it into a new type.
* If a trait has a new item, give the item a default.
Do not remove lines from xtask/api.";

#[derive(Debug, Default, clap::Args)]
pub(crate) struct Args {
    /// Record new public items in the API listings for a release. Never removes a line
    #[arg(long)]
    record: bool,
    /// Check the workspace in this directory [default: this workspace]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let metadata = workspace::metadata(args.root.as_deref().unwrap_or_else(|| workspace::root()))?;
    let directory = metadata.workspace_root.join("xtask/api");
    let libraries = rustdoc::read(&metadata)?;
    // Take the union, to cover both removed crates (listing only) and new crates (no listing yet).
    let mut names = listed_crates(&directory)?;
    names.extend(libraries.iter().map(|library| library.package.name.clone()));
    let mut breaking_changes = 0;
    let mut listings = Vec::new();
    for name in &names {
        let library = libraries.iter().find(|library| library.package.name == *name);
        let facts = library.map(|library| facts::collect(library, &libraries)).unwrap_or_default();
        let listing = Listing::load(directory.join(format!("{name}.txt")))?;
        for change in listing.breaking_changes(&facts) {
            println!("{name}: {change}");
            breaking_changes += 1;
        }
        listings.push((listing, facts));
    }
    if breaking_changes > 0 {
        eprintln!("\napi: {breaking_changes} breaking changes. {ADVICE}");
        return Ok(ExitCode::FAILURE);
    }
    if args.record {
        fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
        for (listing, facts) in listings {
            listing.record(&facts)?;
        }
    }
    eprintln!("api: {} crates still provide the API listed in {}", names.len(), display_path(&directory));
    Ok(ExitCode::SUCCESS)
}

/// The names of the crates that have a listing.
fn listed_crates(directory: &Path) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    if directory.exists() {
        for entry in
            fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?
        {
            names.extend(entry?.file_name().to_string_lossy().strip_suffix(".txt").map(str::to_owned));
        }
    }
    Ok(names)
}
