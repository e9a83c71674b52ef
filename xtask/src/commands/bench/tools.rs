//! Installs or builds the tools for the benchmarks in `grpc`: etcd, the Kubernetes API server and load generators.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::{command, workspace};

/// The directory in which `install.sh` unpacks Debian's newest etcd.
const NEWEST_ETCD: &str = "etcd-newest";

/// Cargo target directory for the load generators, shared with `install.sh`.
const RUST_TARGET: &str = "rust-target";

/// The directory where tools are installed, shared with `test clients`.
pub(super) struct Tools(PathBuf);

impl Tools {
    pub(super) fn new(target: &Path) -> Result<Self> {
        let dir = target.join("clients");
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        Ok(Self(dir))
    }

    pub(super) fn etcd(&self) -> Result<PathBuf> {
        self.install(&[NEWEST_ETCD])?;
        let advice = "downloading Debian's etcd needs apt-get and a Debian mirror: \
                      specify a binary with --etcd FILE, or add --kvd-only";
        self.require_installed(NEWEST_ETCD, advice).map(|directory| directory.join("bin/etcd"))
    }

    pub(super) fn api_server(&self) -> Result<PathBuf> {
        self.install(&["bench", "kubernetes"])?;
        let advice = "installing kube-apiserver needs micromamba: \
                      install micromamba, or leave `kubernetes`, `footprint` and `large` out of --rows";
        self.require_installed("kubernetes", advice).map(|directory| directory.join("bin/kube-apiserver"))
    }

    /// Returns a Python interpreter that has grpcio.
    pub(super) fn grpc_python(&self) -> Result<PathBuf> {
        self.install(&["bench", "grpc"])?;
        let environment = self.require_installed("grpc", "install python3 with its venv module")?;
        Ok(environment.join("bin/python"))
    }

    pub(super) fn strace(&self) -> Result<()> {
        self.install(&["bench", "strace"])?;
        let advice = "delaying fsyncs needs strace: install it, or leave `slow-disk` out of --rows";
        version(Command::new("strace").arg("-V")).context(advice).map(drop)
    }

    /// Builds `etcd-load`, the load generator that uses the etcd-client crate.
    pub(super) fn etcd_load(&self) -> Result<PathBuf> {
        self.install(&["bench", "etcd-load"])?;
        let advice = "the etcd-client crate needs protoc and its standard .proto files: \
                      install them, or leave `puts`, `one-put` and `slow-disk` out of --rows";
        self.require_installed("rust", advice)?;
        Ok(self.0.join(RUST_TARGET).join("release/etcd-load"))
    }

    /// Builds `grpc_bench`, the load generator that uses a minimal gRPC client. Does not compile the server.
    pub(super) fn grpc_bench(&self) -> Result<PathBuf> {
        let (package, target) = (workspace::root().join("xtask/grpc-bench"), self.0.join(RUST_TARGET));
        fs::copy(workspace::root().join("Cargo.lock"), package.join("Cargo.lock"))
            .with_context(|| format!("cannot copy Cargo.lock to {}", package.display()))?;
        let mut build = workspace::cargo(["build", "--release", "--manifest-path"]);
        command::run(build.arg(package.join("Cargo.toml")).arg("--target-dir").arg(&target))?;
        Ok(target.join("release/grpc_bench"))
    }

    fn install(&self, arguments: &[&str]) -> Result<()> {
        let script = workspace::root().join("xtask/clients/install.sh");
        command::run(Command::new(script).args(arguments).current_dir(&self.0))
    }

    fn require_installed(&self, name: &str, advice: &str) -> Result<PathBuf> {
        let directory = self.0.join(name);
        ensure!(
            directory.exists(),
            "cannot install {name} (see {}.log); {advice}",
            command::display_path(&directory)
        );
        Ok(directory)
    }
}

/// Runs a command that prints a version, and returns the last word of its first line.
pub(super) fn version(command: &mut Command) -> Result<String> {
    let line = command::shell_line(command);
    let output = command.output().with_context(|| format!("cannot start `{line}`"))?;
    ensure!(output.status.success(), "`{line}` failed: {}", output.status);
    let text = String::from_utf8_lossy(&output.stdout);
    let word = text.lines().next().and_then(|first| first.split_whitespace().last());
    word.map(str::to_owned).with_context(|| format!("`{line}` printed no version"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_sources(path: &Path) -> String {
        match fs::read_dir(path) {
            Ok(entries) => entries.map(|entry| read_sources(&entry.unwrap().path())).collect(),
            Err(_) => fs::read_to_string(path).unwrap(),
        }
    }

    /// No test builds `xtask/grpc-bench`, so a missing dependency would otherwise go unnoticed.
    #[test]
    fn grpc_bench_manifest_lists_every_crate_it_uses() {
        let root = workspace::root();
        let code =
            ["kv-service/testkit", "kv-service/examples/grpc_bench"].map(|dir| read_sources(&root.join(dir)));
        let (code, manifest) = (code.concat(), read_sources(&root.join("xtask/grpc-bench/Cargo.toml")));
        let packages = workspace::metadata(root).unwrap().packages;
        let service = packages.iter().find(|package| package.name == "kv-service").unwrap();
        for name in service.dependencies.iter().map(|dependency| &dependency.name).chain([&service.name]) {
            let path = name.replace('-', "_") + "::";
            let used = [" ", "(", "[", "<"].iter().any(|before| code.contains(&format!("{before}{path}")));
            assert!(!used || manifest.contains(&format!("\n{name} = ")), "add {name} to xtask/grpc-bench");
        }
    }
}
