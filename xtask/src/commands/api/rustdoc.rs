//! Generates and loads the rustdoc JSON for the library crates.

use std::fs;

use anyhow::{Context, Result};
use rustdoc_types::{Crate, FORMAT_VERSION};
use serde::Deserialize;

use crate::command;
use crate::workspace::{self, Metadata, Package};

/// A library crate of the workspace.
pub(super) struct Library<'a> {
    pub(super) package: &'a Package,
    /// The name of the crate in Rust paths.
    pub(super) name: &'a str,
    pub(super) docs: Crate,
}

/// Runs rustdoc on all libraries with all features, sharing dependency artifacts with a plain `cargo doc`.
pub(super) fn read(metadata: &Metadata) -> Result<Vec<Library<'_>>> {
    let mut doc = workspace::cargo(["doc", "--workspace", "--lib", "--no-deps", "--all-features"]);
    doc.current_dir(&metadata.workspace_root);
    doc.env("RUSTDOC", workspace::root().join("xtask/rustdoc-json.sh"));
    let flags = "-Z unstable-options --output-format json --document-hidden-items --cap-lints allow";
    command::run(doc.env("RUSTDOCFLAGS", flags))?;
    let mut libraries = Vec::new();
    for package in &metadata.packages {
        let Some(name) = package.lib_name() else { continue };
        let path = metadata.target_directory.join(format!("doc/{name}.json"));
        let docs = fs::read(&path).map_err(anyhow::Error::from).and_then(|json| parse(&json));
        let docs = docs.with_context(|| format!("cannot read {}", path.display()))?;
        libraries.push(Library { package, name, docs });
    }
    Ok(libraries)
}

/// Parses rustdoc JSON. A format version mismatch is reported only if decoding fails, because most new versions change
/// only details.
fn parse(json: &[u8]) -> Result<Crate> {
    #[derive(Deserialize)]
    struct Header {
        format_version: u32,
    }
    serde_json::from_slice(json).with_context(|| match serde_json::from_slice(json) {
        Ok(Header { format_version }) if format_version != FORMAT_VERSION => format!(
            "rustdoc wrote JSON format {format_version}, but xtask reads format {FORMAT_VERSION}; use Rust {}, \
             or change rustdoc-types in xtask/Cargo.toml to 0.{format_version}",
            env!("CARGO_PKG_RUST_VERSION")
        ),
        _ => "the file is not valid rustdoc JSON; remove it and retry".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_format_is_reported_with_both_versions() {
        let error = parse(br#"{"format_version": 999}"#).unwrap_err().to_string();
        assert!(error.contains(&format!("format 999, but xtask reads format {FORMAT_VERSION}")), "{error}");
    }
}
