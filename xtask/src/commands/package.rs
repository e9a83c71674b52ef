//! `package`: builds a Debian package with kvd, kvctl and the systemd unit.
//!
//! The programs generate their own man pages and shell completions. This command needs dpkg and binutils.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};

use crate::{build, command, workspace};

/// Files of the repository and their places in the package.
const FILES: [(&str, &str); 30] = [
    ("kv-service/deploy/kvd.service", "usr/lib/systemd/system/kvd.service"),
    ("kv-service/deploy/sysusers.conf", "usr/lib/sysusers.d/kvd.conf"),
    ("kv-service/deploy/kvd.toml", "etc/kvd/kvd.toml"),
    ("kv-service/deploy/alerts.yaml", "usr/share/doc/kvd/alerts.yaml"),
    ("kv-service/deploy/grafana.json", "usr/share/doc/kvd/grafana.json"),
    ("docs/backup.md", "usr/share/doc/kvd/backup.md"),
    ("docs/clients.md", "usr/share/doc/kvd/clients.md"),
    ("docs/etcd.md", "usr/share/doc/kvd/etcd.md"),
    ("docs/install.md", "usr/share/doc/kvd/install.md"),
    ("docs/kubernetes.md", "usr/share/doc/kvd/kubernetes.md"),
    ("docs/members.md", "usr/share/doc/kvd/members.md"),
    ("docs/metrics.md", "usr/share/doc/kvd/metrics.md"),
    ("docs/monitoring.md", "usr/share/doc/kvd/monitoring.md"),
    ("docs/etcd-flags.md", "usr/share/doc/kvd/etcd-flags.md"),
    ("docs/performance.md", "usr/share/doc/kvd/performance.md"),
    ("docs/security.md", "usr/share/doc/kvd/security.md"),
    ("docs/settings.md", "usr/share/doc/kvd/settings.md"),
    ("docs/sizing.md", "usr/share/doc/kvd/sizing.md"),
    ("docs/troubleshooting.md", "usr/share/doc/kvd/troubleshooting.md"),
    ("docs/tutorial.md", "usr/share/doc/kvd/tutorial.md"),
    ("docs/upgrading.md", "usr/share/doc/kvd/upgrading.md"),
    ("docs/pictures/etcd.svg", "usr/share/doc/kvd/pictures/etcd.svg"),
    ("docs/pictures/no-majority.png", "usr/share/doc/kvd/pictures/no-majority.png"),
    ("docs/pictures/node-down.png", "usr/share/doc/kvd/pictures/node-down.png"),
    ("docs/pictures/slow-disk.png", "usr/share/doc/kvd/pictures/slow-disk.png"),
    ("LICENSE-MIT", "usr/share/doc/kvd/copyright"),
    ("LICENSE-APACHE", "usr/share/doc/kvd/LICENSE-APACHE"),
    ("kv-service/deploy/debian/postinst", "DEBIAN/postinst"),
    ("kv-service/deploy/debian/prerm", "DEBIAN/prerm"),
    ("kv-service/deploy/debian/postrm", "DEBIAN/postrm"),
];

pub(crate) fn run() -> Result<ExitCode> {
    let package = build(&build::programs("release")?, "xz")?;
    println!("{}", command::shown(&package));
    Ok(ExitCode::SUCCESS)
}

/// Whether this machine has the programs that build and install packages.
pub(crate) fn is_possible() -> bool {
    Command::new("dpkg-query").args(["--show", "libc6"]).output().is_ok_and(|output| output.status.success())
}

/// Builds a package from the kvd and kvctl in the folder `programs`, and returns its path. `compression`
/// is a value for `dpkg-deb -Z`.
pub(crate) fn build(programs: &Path, compression: &str) -> Result<PathBuf> {
    let folder = programs.join("package");
    let (tree, manual) = (folder.join("tree"), folder.join("manual"));
    for dir in [&tree, &manual] {
        if dir.exists() {
            fs::remove_dir_all(dir).with_context(|| format!("cannot remove {}", dir.display()))?;
        }
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    for name in ["kvd", "kvctl"] {
        let program = tree.join("usr/bin").join(name);
        copy(&programs.join(name), &program)?;
        command::run(Command::new("strip").arg("--strip-debug").arg(&program))?;
        command::run(Command::new(&program).arg("manual").arg(&manual))?;
    }
    for file in fs::read_dir(&manual)? {
        let file = file?;
        copy(&file.path(), &tree.join(place_of_manual(&file.file_name().to_string_lossy())))?;
    }
    for (from, to) in FILES {
        let to = tree.join(to);
        copy(&workspace::root().join(from), &to)?;
        if from.ends_with(".md") {
            fs::write(&to, without_outside_links(&fs::read_to_string(&to)?))?;
        }
    }
    command::run(
        Command::new("gzip").args(["-9", "--no-name", "--recursive"]).arg(tree.join("usr/share/man")),
    )?;
    let package = describe(&tree)?;
    // Sets the modes of the files, which would otherwise depend on the umask of the developer.
    command::run(Command::new("chmod").args(["--recursive", "u=rwX,go=rX"]).arg(&tree))?;
    let package = folder.join(package);
    let options = ["--root-owner-group", "-Z", compression, "--build"];
    command::run(Command::new("dpkg-deb").args(options).args([&tree, &package]))?;
    Ok(package)
}

/// Turns each link to a file that the package lacks into text, which names the file in the source.
fn without_outside_links(page: &str) -> String {
    let mut parts = page.split("](");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (target, rest) = part.split_once(')').unwrap_or((part, ""));
        let file = target.split('#').next().unwrap_or_default();
        let source = file.strip_prefix("../").map_or_else(|| format!("docs/{file}"), str::to_owned);
        let is_shipped = file.is_empty()
            || file.contains("://")
            || FILES.iter().any(|(from, _)| *from == format!("docs/{file}"));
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

/// Copies a file with its mode, and creates the missing folders.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let copied = to.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::copy(from, to));
    copied.with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// Returns the path at which Debian expects a man page or the completions for a shell.
fn place_of_manual(name: &str) -> String {
    match name.rsplit_once('.') {
        Some((_, "1")) => format!("usr/share/man/man1/{name}"),
        Some((program, "bash")) => format!("usr/share/bash-completion/completions/{program}"),
        Some((_, "fish")) => format!("usr/share/fish/vendor_completions.d/{name}"),
        _ => format!("usr/share/zsh/vendor-completions/{name}"),
    }
}

/// Writes the metadata of the package. Returns the name of its file.
///
/// The package depends on this machine's version of the C library or a later one, because the programs are
/// linked against that version.
fn describe(tree: &Path) -> Result<String> {
    // Use `~` for pre-releases, because Debian sorts 0.2.0~rc.1 before 0.2.0.
    let version = env!("CARGO_PKG_VERSION").replace('-', "~");
    let architecture = output(Command::new("dpkg").arg("--print-architecture"))?;
    let libc = output(Command::new("dpkg-query").args(["--show", "--showformat=${Version}", "libc6"]))?;
    let libc = libc.split('-').next().unwrap_or_default();
    let size = output(Command::new("du").args(["--summarize", "--block-size=1K"]).arg(tree))?;
    let size = size.split_whitespace().next().unwrap_or_default();
    let control = format!(
        "Package: kvd\nVersion: {version}\nArchitecture: {architecture}\nInstalled-Size: {size}\n\
         Maintainer: The kvd developers <kvd@localhost>\nSection: database\nPriority: optional\n\
         Depends: libc6 (>= {libc}), libgcc-s1, init-system-helpers, systemd | systemd-standalone-sysusers\n\
         Description: replicated key-value store\n \
         A node (kvd) and a command-line client (kvctl) of a key-value store for small, critical\n \
         data. The store runs on three or five machines, and is available while a majority of them\n \
         works.\n"
    );
    fs::write(tree.join("DEBIAN/control"), control)?;
    fs::write(tree.join("DEBIAN/conffiles"), "/etc/kvd/kvd.toml\n")?;
    Ok(format!("kvd_{version}_{architecture}.deb"))
}

/// Returns the output of a command without the line break at its end.
fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stderr(Stdio::inherit()).output();
    let output =
        output.with_context(|| format!("cannot start {program}: packages can be built only on Debian"))?;
    ensure!(output.status.success(), "{program}: {}", output.status);
    Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pages_of_the_package_link_only_to_its_files() {
        let page = "[a](backup.md#x) [b](#y), [c](../CHANGELOG.md) (and [d](adr/1.md#z)).";
        let shipped = "[a](backup.md#x) [b](#y), c (`CHANGELOG.md` in the source) (and d (`docs/adr/1.md` in the source)).";
        assert_eq!(without_outside_links(page), shipped);
    }
}
