//! `package`: builds a Debian package with kvd, kvctl and the systemd unit. It needs dpkg and binutils.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::Result;

use crate::command::output;
use crate::{build, command, installation, notices, workspace};

/// Files in `kv-service/deploy`, and their destination paths in the package.
const FILES: [(&str, &str); 6] = [
    ("kvd.service", "usr/lib/systemd/system/kvd.service"),
    ("sysusers.conf", "usr/lib/sysusers.d/kvd.conf"),
    ("kvd.toml", "etc/kvd/kvd.toml"),
    ("debian/postinst", "DEBIAN/postinst"),
    ("debian/prerm", "DEBIAN/prerm"),
    ("debian/postrm", "DEBIAN/postrm"),
];

pub(crate) fn run() -> Result<ExitCode> {
    println!("{}", command::shown(&for_users(&build::static_programs()?)?));
    Ok(ExitCode::SUCCESS)
}

/// Whether dpkg is usable on this machine.
pub(crate) fn is_possible() -> bool {
    Command::new("dpkg-query").args(["--show", "libc6"]).output().is_ok_and(|output| output.status.success())
}

/// Builds a package from the kvd and kvctl in the directory `programs`, and returns its path.
pub(crate) fn for_users(programs: &Path) -> Result<PathBuf> {
    let directory = workspace::target()?.join("release/package");
    notices::write(&fill(programs, &directory)?.join("usr"))?;
    pack(&directory, "xz")
}

/// Like [`for_users`], but skips the licence notices and compression to save time.
pub(crate) fn for_tests(programs: &Path) -> Result<PathBuf> {
    let directory = programs.join("package");
    fill(programs, &directory)?;
    pack(&directory, "none")
}

fn fill(programs: &Path, directory: &Path) -> Result<PathBuf> {
    let tree = directory.join("tree");
    installation::fresh(&tree)?;
    installation::install(programs, &tree.join("usr"))?;
    for (from, to) in FILES {
        installation::copy(&workspace::root().join("kv-service/deploy").join(from), &tree.join(to))?;
    }
    Ok(tree)
}

/// Builds the `.deb` file. `compression` is passed to `dpkg-deb -Z`.
fn pack(directory: &Path, compression: &str) -> Result<PathBuf> {
    let tree = directory.join("tree");
    let package = directory.join(describe(&tree)?);
    installation::set_modes(&tree)?;
    let options = ["--root-owner-group", "-Z", compression, "--build"];
    command::run(Command::new("dpkg-deb").args(options).args([&tree, &package]))?;
    Ok(package)
}

/// Writes the package metadata and returns the `.deb` file name.
fn describe(tree: &Path) -> Result<String> {
    // Use `~` for pre-releases, because Debian sorts 0.2.0~rc.1 before 0.2.0.
    let version = env!("CARGO_PKG_VERSION").replace('-', "~");
    let architecture = output(Command::new("dpkg").arg("--print-architecture"))?;
    let size = output(Command::new("du").args(["--summarize", "--block-size=1K"]).arg(tree))?;
    let size = size.split_whitespace().next().unwrap_or_default();
    let control = format!(
        "Package: kvd\nVersion: {version}\nArchitecture: {architecture}\nInstalled-Size: {size}\n\
         Maintainer: The kvd developers <kvd@localhost>\nSection: database\nPriority: optional\n\
         Depends: init-system-helpers, systemd | systemd-standalone-sysusers\n\
         Description: replicated key-value store\n \
         A node (kvd) and a command-line client (kvctl) of a key-value store for small, critical\n \
         data. The store runs on three or five machines, and is available while a majority of them\n \
         works.\n"
    );
    fs::write(tree.join("DEBIAN/control"), control)?;
    fs::write(tree.join("DEBIAN/conffiles"), "/etc/kvd/kvd.toml\n")?;
    Ok(format!("kvd_{version}_{architecture}.deb"))
}
