//! The builds of this workspace.
//!
//! Cargo resolves features for the selected crates, so another selection compiles shared dependencies again.
//! Each build here therefore selects the whole workspace, and names its targets.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::{command, workspace};

/// The targets of the install command in README.md.
pub(crate) const PROGRAMS: [&str; 4] = ["--bin", "kvd", "--bin", "kvctl"];
/// The folder of [`quick_programs`] in the target folder.
const QUICK_FOLDER: &str = "cluster-up/quick";

/// Builds kvd and kvctl as users get them. Returns their folder. `profile` is `debug` or `release`.
///
/// # Errors
/// The programs cannot be built.
pub(crate) fn programs(profile: &str) -> Result<PathBuf> {
    let mut build = workspace::cargo(["build"]);
    if profile != "debug" {
        build.args(["--profile", profile]);
    }
    command::run(build.args(PROGRAMS))?;
    Ok(workspace::target()?.join(profile))
}

/// Builds kvd and kvctl with a static C library, so that they run on each Linux. Returns their folder.
///
/// # Errors
/// The programs cannot be built.
pub(crate) fn static_programs() -> Result<PathBuf> {
    let host = workspace::host()?;
    let names = workspace::root().join("xtask/static-names.c");
    // With an explicit target, the flags do not reach build scripts and macros, which cannot be static.
    let mut build = workspace::cargo(["build", "--release", "--locked", "--target", &host]);
    let flags = format!("-Ctarget-feature=+crt-static\x1f-Clink-arg={}", names.display());
    build.env("CARGO_ENCODED_RUSTFLAGS", flags).env("CARGO_PROFILE_RELEASE_DEBUG", "false");
    command::run(build.args(PROGRAMS))
        .context("Debian has the static C library in libc6-dev, and Fedora in glibc-static")?;
    Ok(workspace::target()?.join(host).join("release"))
}

/// Builds kvd and kvctl with the shortest wait. Returns a folder whose `kvd` is `quick-kvd.sh`, which adds the S3 client
/// when it is needed.
///
/// # Errors
/// The programs cannot be built.
pub(crate) fn quick_programs() -> Result<PathBuf> {
    let mut build = workspace::cargo(["build", "--profile", "quick", "--no-default-features"]);
    command::run(build.args(["--features", "kv-service/server,kv-client/cli"]).args(PROGRAMS))?;
    let target = workspace::target()?;
    install_quick_programs(&target, build.get_program().as_ref())
        .with_context(|| format!("cannot fill {}", target.join(QUICK_FOLDER).display()))
}

fn install_quick_programs(target: &Path, cargo: &Path) -> Result<PathBuf> {
    let folder = target.join(QUICK_FOLDER);
    fs::create_dir_all(folder.join("small"))?;
    let mut script = "#!/usr/bin/env bash\n".to_owned();
    for (name, path) in
        [("source", workspace::root()), ("target", target), ("folder", &folder), ("cargo", cargo)]
    {
        script += &format!("{name}={}\n", command::quoted(&path.to_string_lossy()));
    }
    // Other clusters use the folder meanwhile, so a rename replaces each file.
    let new = folder.join(format!("new-{}", std::process::id()));
    fs::write(&new, script + include_str!("../quick-kvd.sh"))?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755))?;
    fs::rename(&new, folder.join("kvd"))?;
    for name in ["kvctl", "xtask"] {
        symlink(target.join("quick").join(name), &new)?;
        fs::rename(&new, folder.join(name))?;
    }
    // The script compares the times of the two builds.
    let built = target.join("quick/kvd");
    fs::copy(&built, &new)?;
    fs::File::open(&new)?.set_modified(fs::metadata(&built)?.modified()?)?;
    fs::rename(&new, folder.join("small/kvd"))?;
    Ok(folder)
}

/// Lets `quick-kvd.sh` build what the variables ask for, so that the build does not count as the start of a node.
///
/// # Errors
/// The program cannot be built.
pub(crate) fn complete(bin_dir: &Path) -> Result<()> {
    if bin_dir.ends_with(QUICK_FOLDER) {
        command::run(Command::new(bin_dir.join("kvd")).arg("--version").stdout(std::io::stderr()))?;
    }
    Ok(())
}

/// Creates a cargo command for the test build. The caller must select a test or an example, because cargo
/// otherwise omits the features of dev-dependencies.
pub(crate) fn as_tested(subcommand: &str) -> Command {
    let mut cargo = workspace::cargo([subcommand, "--profile", "test", "--workspace", "--all-features"]);
    cargo.env("RUSTC_WORKSPACE_WRAPPER", workspace::root().join("xtask/opt-level.sh"));
    cargo
}

/// Builds kvd, kvctl and xtask as the tests run them. Returns their folder.
///
/// # Errors
/// The programs cannot be built.
pub(crate) fn tested_programs() -> Result<PathBuf> {
    // Any example selects the features of the test build, and this one is small.
    command::run(as_tested("build").args(["--bins", "--example", "wal"]))?;
    Ok(workspace::target()?.join("debug"))
}

/// Builds an example as a part of the test build. Returns the command that runs it.
///
/// # Errors
/// The example cannot be built.
pub(crate) fn tested_example(name: &str) -> Result<Command> {
    command::run(as_tested("build").args(["--example", name]))?;
    Ok(Command::new(workspace::target()?.join("debug/examples").join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quick_kvd_keeps_the_name_of_its_link_and_is_built_once_more_if_it_may_need_a_bucket() {
        for (argument, variable, is_built) in [
            ("app-config", ("OTHER", "s3://a"), false),
            ("run", ("KV_BACKUP_TO", "s3://a"), true),
            ("run", ("KV_CONFIG", "file"), true),
            ("s3://a", ("OTHER", ""), true),
            ("--config=a", ("OTHER", ""), true),
        ] {
            let target = tempfile::Builder::new().prefix("a b").tempdir().unwrap();
            fs::create_dir(target.path().join("quick")).unwrap();
            // The shell stands for kvd, and prints its name. echo stands for cargo.
            symlink("/bin/bash", target.path().join("quick/kvd")).unwrap();
            let folder = install_quick_programs(target.path(), Path::new("echo")).unwrap();
            let link = target.path().join("etcd");
            symlink(folder.join("kvd"), &link).unwrap();
            for builds in [is_built, false] {
                let mut kvd = Command::new(&link);
                kvd.env_clear().envs([variable]).args(["-c", &format!("echo \"$0\" # {argument}")]);
                let said = command::captured(&mut kvd).unwrap();
                assert_eq!(said.contains("build --profile quick"), builds, "{said}");
                assert!(said.ends_with("/etcd\n"), "{said}");
            }
        }
    }

    #[test]
    fn the_manual_and_the_container_build_the_same_programs_as_xtask() {
        for file in ["README.md", "docs/install.md", "docs/tutorial.md", "kv-service/deploy/Dockerfile"] {
            let text = fs::read_to_string(workspace::root().join(file)).unwrap().replace(" --locked", "");
            assert!(text.contains(&format!("cargo build --release {}\n", PROGRAMS.join(" "))), "{file}");
        }
    }
}
