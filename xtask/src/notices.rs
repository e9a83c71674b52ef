//! Collects the licences of the code linked into kvd and kvctl. Most require that their text ships with the binaries.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::{command, installation, workspace};

const PREFACE: &str = "\
kvd and kvctl contain the standard library of Rust (MIT OR Apache-2.0), the GNU C Library (LGPL-2.1-or-later), and the
crates below. To link them with another version of the C library, run `cargo xtask release` in their source.
";

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    license: Option<String>,
    /// `None` for the crates of this workspace.
    source: Option<String>,
    manifest_path: PathBuf,
}

/// Writes `THIRD-PARTY` to the documentation directory under `prefix`.
pub(crate) fn write(prefix: &Path) -> Result<()> {
    let mut tree = workspace::cargo(["tree", "--locked", "--edges", "normal", "--prefix", "none"]);
    let tree = command::output(tree.args(["--package", "kv-service", "--package", "kv-client"]))?;
    let used: BTreeSet<Vec<_>> = tree.lines().map(|line| line.split(' ').take(2).collect()).collect();
    let metadata = command::output(&mut workspace::cargo(["metadata", "--locked", "--format-version", "1"]))?;
    let metadata: Metadata = serde_json::from_str(&metadata).context("cargo metadata")?;
    let mut text = format!("{PREFACE}\n");
    let mut crates_by_notice = BTreeMap::<String, Vec<&str>>::new();
    for Package { name, version, license, source, manifest_path } in &metadata.packages {
        if source.is_none() || !used.contains(&vec![name.as_str(), &format!("v{version}")]) {
            continue;
        }
        text +=
            &format!("{name} {version}: {}\n", license.as_deref().unwrap_or("see its license file below"));
        for file in fs::read_dir(manifest_path.with_file_name(""))? {
            let file = file?;
            let file_name = file.file_name().to_string_lossy().to_uppercase();
            let is_notice = ["LICEN", "COPY", "NOTICE"].iter().any(|start| file_name.starts_with(start));
            if is_notice && file.path().is_file() {
                crates_by_notice
                    .entry(String::from_utf8_lossy(&fs::read(file.path())?).into_owned())
                    .or_default()
                    .push(name);
            }
        }
    }
    for (notice, names) in crates_by_notice {
        text += &format!("\n======== {}\n\n{notice}", names.join(", "));
    }
    Ok(fs::write(prefix.join(installation::DOC_DIR).join("THIRD-PARTY"), text)?)
}
