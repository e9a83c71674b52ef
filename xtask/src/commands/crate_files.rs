//! `test packages`: packages the crates, installs kvd and kvctl from the `.crate` files, and tests a put and a get.
//!
//! The packages are built from the working tree and unpacked outside the repository, to catch missing files.

use std::fmt::Write;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};

use crate::scratch::{KillOnDrop, TemporaryDirectory, free_addresses};
use crate::tidy::GUIDE_PAGES;
use crate::{command, workspace};

const BINARY_CRATES: [&str; 2] = ["kv-service", "kv-client"];
/// The version shared by all workspace crates.
const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(crate) fn run() -> Result<ExitCode> {
    let metadata = workspace::metadata(workspace::root())?;
    let names = metadata.packages.iter().map(|package| package.name.as_str());
    let names: Vec<_> = names.filter(|name| *name != "xtask").collect();
    let directory = InstallDir::new(&metadata.target_directory.join("crate-files"))?;
    command::run(&mut directory.cargo(["package", "--workspace", "--exclude", "xtask", "--allow-dirty"]))?;
    directory.unpack(&names)?;
    // Only rustdoc reads the guide, so no build would miss it.
    for page in GUIDE_PAGES {
        let path = directory.0.join(format!("kv-service-{VERSION}/{page}"));
        ensure!(path.is_file(), "the package kv-service has no {page}; link it from the crate's directory");
    }
    for name in BINARY_CRATES {
        directory.install(name, &names)?;
    }
    put_and_get(&directory.0)?;
    println!(
        "packages: verified {} crates; the installed kvd and kvctl completed a put and a get",
        names.len()
    );
    Ok(ExitCode::SUCCESS)
}

/// A temporary directory, placed outside the repository to avoid inheriting its cargo config. Removed on drop.
struct InstallDir(TemporaryDirectory);

impl InstallDir {
    fn new(target: &Path) -> Result<Self> {
        let new = Self(TemporaryDirectory::new("packages", ".cargo")?);
        fs::create_dir_all(target).with_context(|| format!("cannot create {}", target.display()))?;
        // `cargo package` verifies the crates against a local registry in the target directory. Cargo caches that
        // registry's packages by registry path and version, so it could reuse stale packages from an earlier run. A new
        // symlink gives the registry a different path on each run, while the compiled dependencies are still reused.
        symlink(target, new.0.join("target")).with_context(|| format!("cannot link {}", target.display()))?;
        Ok(new)
    }

    /// Creates a cargo command. All commands use the same flags, so that they share build artifacts. `RUSTFLAGS` is
    /// cleared to match a user's build.
    fn cargo<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Command {
        let mut cargo = workspace::cargo(arguments);
        cargo.env("CARGO_TARGET_DIR", self.0.join("target")).env("RUSTFLAGS", "");
        cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
        cargo
    }

    /// Unpacks the crates, and makes them depend on each other instead of on a registry.
    fn unpack(&self, names: &[&str]) -> Result<()> {
        let mut config = "[patch.crates-io]\n".to_owned();
        for name in names {
            let file = self.0.join(format!("target/package/{name}-{VERSION}.crate"));
            command::run(Command::new("tar").arg("-xzf").arg(file).arg("-C").arg(&*self.0))?;
            for file in ["README.md", "LICENSE-MIT", "LICENSE-APACHE"] {
                let path = self.0.join(format!("{name}-{VERSION}/{file}"));
                ensure!(path.is_file(), "the package {name} has no {file}; add it to the crate's directory");
            }
            writeln!(config, "{name} = {{ path = \"{name}-{VERSION}\" }}")?;
        }
        fs::write(self.0.join(".cargo/config.toml"), config).context("cannot write .cargo/config.toml")
    }

    fn install(&self, name: &str, names: &[&str]) -> Result<()> {
        let dir = self.0.join(format!("{name}-{VERSION}"));
        // Apply the `[patch.crates-io]` entries from `unpack` to the lock file, without updating any other dependency.
        command::run(self.cargo(["update", "--workspace", "--quiet"]).current_dir(&dir))?;
        let lock = fs::read_to_string(dir.join("Cargo.lock")).context("cannot read the lock file")?;
        // Verify that the patches took effect, since unrelated crates in the registry share some of our names.
        for workspace_crate in names {
            let from_registry = format!("name = \"{workspace_crate}\"\nversion = \"{VERSION}\"\nsource");
            ensure!(
                !lock.contains(&from_registry),
                "{name} uses {workspace_crate} from a registry instead of the locally built package"
            );
        }
        let mut install = self.cargo(["install", "--debug", "--locked", "--path", ".", "--root"]);
        command::run(install.arg(&*self.0).current_dir(&dir))
    }
}

fn put_and_get(dir: &Path) -> Result<()> {
    let addresses = free_addresses(2)?;
    let (client, peer) = (addresses[0].as_str(), addresses[1].as_str());
    // Clear the environment, because kvd and kvctl read settings from it.
    let installed_command = |name: &str| {
        let mut command = Command::new(dir.join("bin").join(name));
        command.env_clear().stdin(Stdio::null());
        command
    };
    let mut kvd = installed_command("kvd");
    kvd.args(["run", "--name", "n1", "--client", client, "--peer", peer, "--join", peer]);
    command::echo(kvd.arg("--dir").arg(dir.join("data")));
    let _node = KillOnDrop(kvd.spawn().context("cannot start kvd")?);
    // kvctl retries until the node has started.
    let kvctl = |arguments: &[&str]| {
        let mut kvctl = installed_command("kvctl");
        kvctl.args(["--endpoints", client, "--timeout", "60s"]).args(arguments).stderr(Stdio::inherit());
        kvctl
    };
    command::run(&mut kvctl(&["put", "hello", "world"]))?;
    let get = kvctl(&["get", "hello"]).output().context("cannot start kvctl")?;
    let found = String::from_utf8_lossy(&get.stdout);
    ensure!(
        get.status.success() && found.trim() == "world",
        "kvctl get: found {found:?}, expected \"world\""
    );
    Ok(())
}
