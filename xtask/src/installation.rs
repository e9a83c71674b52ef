//! Lays out the files that the tarball and the Debian package install under a prefix such as `/usr`.
//!
//! The binaries generate their own man pages and shell completions.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::{command, workspace};

pub(crate) const DOC_DIR: &str = "share/doc/kvd";

/// Repository files to install, and their names in the documentation directory.
const FILES: [(&str, &str); 4] = [
    ("kv-service/deploy/alerts.yaml", "alerts.yaml"),
    ("kv-service/deploy/grafana.json", "grafana.json"),
    ("LICENSE-MIT", "copyright"),
    ("LICENSE-APACHE", "LICENSE-APACHE"),
];

/// Installs kvd and kvctl from `bin_dir` under `prefix`, along with man pages, completions and docs.
pub(crate) fn install(bin_dir: &Path, prefix: &Path) -> Result<()> {
    let manual = prefix.join("manual");
    fs::create_dir_all(&manual).with_context(|| format!("cannot create {}", manual.display()))?;
    for name in ["kvd", "kvctl"] {
        let binary = prefix.join("bin").join(name);
        copy(&bin_dir.join(name), &binary)?;
        command::run(Command::new("strip").arg(&binary))?;
        command::run(Command::new(&binary).arg("manual").arg(&manual))?;
    }
    for file in fs::read_dir(&manual)? {
        let file = file?;
        copy(&file.path(), &prefix.join(install_path(&file.file_name().to_string_lossy())))?;
    }
    fs::remove_dir_all(&manual)?;
    command::run(
        Command::new("gzip").args(["-9", "--no-name", "--recursive"]).arg(prefix.join("share/man")),
    )?;
    install_documents(&prefix.join(DOC_DIR))
}

fn install_documents(directory: &Path) -> Result<()> {
    let root = workspace::root();
    for (from, to) in FILES {
        copy(&root.join(from), &directory.join(to))?;
    }
    for picture in fs::read_dir(root.join("docs/pictures"))? {
        let picture = picture?;
        copy(&picture.path(), &directory.join("pictures").join(picture.file_name()))?;
    }
    for page in fs::read_dir(root.join("docs"))? {
        let page = page?;
        if page.path().extension().is_some_and(|extension| extension == "md") {
            fs::write(
                directory.join(page.file_name()),
                strip_unpackaged_links(&fs::read_to_string(page.path())?),
            )?;
        }
    }
    Ok(())
}

/// Creates an empty directory, replacing any existing one.
pub(crate) fn recreate_dir(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))
}

/// Normalises file permissions, which would otherwise depend on the developer's umask.
pub(crate) fn set_modes(tree: &Path) -> Result<()> {
    command::run(Command::new("chmod").args(["--recursive", "u=rwX,go=rX"]).arg(tree))
}

/// Rewrites the Markdown links whose target is not in the package. Each becomes plain text, followed by the target's
/// path in the source tree.
fn strip_unpackaged_links(page: &str) -> String {
    let mut parts = page.split("](");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (target, rest) = part.split_once(')').unwrap_or((part, ""));
        let file = target.split('#').next().unwrap_or_default();
        let source = file.strip_prefix("../").map_or_else(|| format!("docs/{file}"), str::to_owned);
        let is_shipped =
            file.is_empty() || file.contains("://") || !(file.starts_with("../") || file.starts_with("adr/"));
        match text.rfind('[').filter(|_| !is_shipped) {
            Some(start) => {
                text.remove(start);
                text += &format!(" (`{source}` in the source){rest}");
            }
            None => text += &format!("]({part}"),
        }
    }
    text
}

/// Copies a file, preserving its permissions and creating any missing parent directories.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    let copied = to.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::copy(from, to));
    copied.with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// Returns the standard install path for a man page or shell completion file.
fn install_path(name: &str) -> String {
    match name.rsplit_once('.') {
        Some((_, "1")) => format!("share/man/man1/{name}"),
        Some((binary, "bash")) => format!("share/bash-completion/completions/{binary}"),
        Some((_, "fish")) => format!("share/fish/vendor_completions.d/{name}"),
        _ => format!("share/zsh/vendor-completions/{name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packaged_docs_link_only_to_packaged_files() {
        let page = "[a](backup.md#x) [b](#y), [c](../CHANGELOG.md) (and [d](adr/1.md#z)).";
        let shipped = "[a](backup.md#x) [b](#y), c (`CHANGELOG.md` in the source) (and d (`docs/adr/1.md` in the source)).";
        assert_eq!(strip_unpackaged_links(page), shipped);
    }
}
