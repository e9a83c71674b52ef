//! Reads directories, packages, dependencies and features of a workspace from `cargo metadata`.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

/// The directory of the root manifest.
pub(crate) fn root() -> &'static Path {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().expect("xtask is in the workspace root")
}

/// Cargo's target directory.
///
/// # Errors
/// The errors of [`metadata`].
pub(crate) fn target() -> Result<PathBuf> {
    Ok(metadata(root())?.target_directory)
}

/// The target tuple of this machine.
///
/// # Errors
/// rustc cannot be started, or fails.
pub(crate) fn host() -> Result<String> {
    crate::command::output(command("rustc").arg("--print=host-tuple"))
}

/// Creates a cargo command in the workspace root.
pub(crate) fn cargo<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Command {
    let mut cargo = command(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(arguments);
    cargo
}

/// Creates a command in the workspace root. Removes the environment variables set by the `cargo run`
/// that started xtask. Otherwise cargo would rerun the build scripts that read these variables.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    if let Some(target) = std::env::var_os("CARGO_TARGET_DIR")
        && let Ok(target) = std::path::absolute(target)
    {
        command.env("CARGO_TARGET_DIR", target);
    }
    command.current_dir(root());
    command
}

/// The output of `cargo metadata --no-deps`.
#[derive(Debug, Deserialize)]
pub(crate) struct Metadata {
    /// The crates of the workspace.
    pub(crate) packages: Vec<Package>,
    /// Absolute path of the directory with the root manifest.
    pub(crate) workspace_root: PathBuf,
    /// Absolute path of cargo's target directory. Honours `CARGO_TARGET_DIR`.
    pub(crate) target_directory: PathBuf,
}

/// One crate.
#[derive(Debug, Deserialize)]
pub(crate) struct Package {
    pub(crate) name: String,
    /// Absolute path of the crate's `Cargo.toml`.
    pub(crate) manifest_path: PathBuf,
    pub(crate) dependencies: Vec<Dependency>,
    /// The features and dependencies that each feature enables.
    pub(crate) features: BTreeMap<String, Vec<String>>,
}

impl Package {
    /// Where the crate belongs, relative to the workspace root. The layers of kv-service are inside its directory.
    pub(crate) fn directory(&self) -> String {
        self.name.replace("kv-service-", "kv-service/")
    }
}

/// One declared dependency.
#[derive(Debug, Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    /// `None` for a normal dependency, else `dev` or `build`.
    pub(crate) kind: Option<String>,
    pub(crate) optional: bool,
    pub(crate) uses_default_features: bool,
    pub(crate) features: Vec<String>,
}

impl Dependency {
    /// Whether only tests, examples and benches use the dependency.
    pub(crate) fn is_dev(&self) -> bool {
        self.kind.as_deref() == Some("dev")
    }
}

/// Reads the workspace whose root manifest is in `root`. Needs no network.
///
/// # Errors
/// Cargo cannot be started, or rejects a manifest.
pub(crate) fn metadata(root: &Path) -> Result<Metadata> {
    let mut command = cargo(["metadata", "--no-deps", "--format-version=1", "--offline"]);
    command.arg("--manifest-path").arg(root.join("Cargo.toml"));
    let output = command.output().context("cannot start cargo")?;
    if !output.status.success() {
        bail!("cargo metadata: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    serde_json::from_slice(&output.stdout).context("cannot decode the output of cargo metadata")
}
