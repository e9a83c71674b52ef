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
    ("kvd.toml", "usr/share/kvd/kvd.toml"),
    ("debian/postinst", "DEBIAN/postinst"),
    ("debian/prerm", "DEBIAN/prerm"),
    ("debian/postrm", "DEBIAN/postrm"),
];

pub(crate) fn run() -> Result<ExitCode> {
    println!("{}", command::display_path(&build_for_release(&build::static_binaries()?)?));
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn has_dpkg() -> bool {
    Command::new("dpkg-query").args(["--show", "libc6"]).output().is_ok_and(|output| output.status.success())
}

/// Builds a package from the kvd and kvctl in `bin_dir`, and returns its path.
pub(crate) fn build_for_release(bin_dir: &Path) -> Result<PathBuf> {
    let directory = workspace::target()?.join("release/package");
    notices::write(&stage_files(bin_dir, &directory)?.join("usr"))?;
    pack(&directory, "xz")
}

/// Like [`build_for_release`], but skips the licence notices and compression to save time.
pub(crate) fn build_for_tests(bin_dir: &Path) -> Result<PathBuf> {
    let directory = bin_dir.join("package");
    stage_files(bin_dir, &directory)?;
    pack(&directory, "none")
}

fn stage_files(bin_dir: &Path, directory: &Path) -> Result<PathBuf> {
    let tree = directory.join("tree");
    installation::recreate_dir(&tree)?;
    installation::install(bin_dir, &tree.join("usr"))?;
    for (from, to) in FILES {
        installation::copy(&workspace::root().join("kv-service/deploy").join(from), &tree.join(to))?;
    }
    Ok(tree)
}

/// Builds the `.deb` file. `compression` is passed to `dpkg-deb -Z`.
fn pack(directory: &Path, compression: &str) -> Result<PathBuf> {
    let tree = directory.join("tree");
    let package = directory.join(write_metadata(&tree)?);
    installation::set_modes(&tree)?;
    let options = ["--root-owner-group", "-Z", compression, "--build"];
    command::run(Command::new("dpkg-deb").args(options).args([&tree, &package]))?;
    Ok(package)
}

/// Writes the package metadata and returns the `.deb` file name.
fn write_metadata(tree: &Path) -> Result<String> {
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
    Ok(format!("kvd_{version}_{architecture}.deb"))
}
