//! `release`: builds all release artifacts for the host architecture from one set of static binaries.

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};

use super::package;
use crate::{build, command, installation, notices, workspace};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Files from `kv-service/deploy` to include in the archive.
const DEPLOY: [&str; 4] = ["kvd.service", "kvd.toml", "sysusers.conf", "Dockerfile"];

/// Dockerfile targets and their image names.
const IMAGES: [(&str, &str); 2] = [("kvd", "kvd"), ("etcd", "kvd-etcd")];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// The Debian package, which needs dpkg
    Package,
    /// Both images, which need Docker
    Images,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Leave these parts out
    #[arg(long, value_name = "PART,..", value_delimiter = ',')]
    without: Vec<Part>,
    /// Fail unless this tag is vVERSION, where VERSION is the version of the crates
    #[arg(long)]
    tag: Option<String>,
    /// Argument for the Dockerfile, such as BUILD_IMAGE=NAME; can be repeated
    #[arg(long = "build-arg", value_name = "NAME=VALUE")]
    build_args: Vec<String>,
    /// Prefix for the image names, such as a registry followed by a slash
    #[arg(long, value_name = "TEXT", default_value = "")]
    image_prefix: String,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if let Some(tag) = &args.tag {
        ensure!(*tag == format!("v{VERSION}"), "the tag is {tag}, but the crates have version {VERSION}");
    }
    let has_package = !args.without.contains(&Part::Package);
    let has_images = !args.without.contains(&Part::Images);
    // Check for missing tools up front, because the build takes minutes.
    ensure!(
        !has_package || package::has_dpkg(),
        "cannot build the Debian package without dpkg: use Debian, or add --without package"
    );
    if has_images {
        let docker = Command::new("docker").arg("info").stdout(Stdio::null()).stderr(Stdio::null()).status();
        ensure!(
            docker.is_ok_and(|status| status.success()),
            "`docker info` failed: start Docker, or add --without images"
        );
    }
    // Build in a staging directory, and rename it once it is complete.
    let directory = workspace::target()?.join("release-files");
    let staging = directory.with_extension("part");
    installation::recreate_dir(&staging)?;
    let bin_dir = build::static_binaries()?;
    let tree = build_archive(&bin_dir, &staging)?;
    if has_package {
        let package = package::build_for_release(&bin_dir)?;
        installation::copy(
            &package,
            &staging.join(package.file_name().context("the package path has no file name")?),
        )?;
    }
    if has_images {
        IMAGES.iter().try_for_each(|(target, name)| build_image(args, &tree, (target, name), &staging))?;
    }
    fs::remove_dir_all(&tree)?;
    let mut names = fs::read_dir(&staging)?.map(|file| Ok(file?.file_name())).collect::<Result<Vec<_>>>()?;
    names.sort();
    let sums = command::output(Command::new("sha256sum").args(names).current_dir(&staging))?;
    fs::write(staging.join(format!("SHA256SUMS-{ARCH}")), format!("{sums}\n"))?;
    installation::recreate_dir(&directory)?;
    fs::rename(&staging, &directory)?;
    println!("{sums}\n{}", command::display_path(&directory));
    Ok(ExitCode::SUCCESS)
}

/// Writes the tarball to `directory`. Returns the path of the unpacked tree, which is left next to it.
fn build_archive(bin_dir: &Path, directory: &Path) -> Result<PathBuf> {
    let name = format!("kvd-{VERSION}-linux-{ARCH}");
    let tree = directory.join(&name);
    installation::install(bin_dir, &tree)?;
    notices::write(&tree)?;
    for file in DEPLOY {
        installation::copy(
            &workspace::root().join("kv-service/deploy").join(file),
            &tree.join("deploy").join(file),
        )?;
    }
    installation::set_modes(&tree)?;
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--file"]);
    command::run(tar.arg(format!("{name}.tar.gz")).arg(&name).current_dir(directory))?;
    Ok(tree)
}

/// Builds an image from the contents of the archive, and saves it in `directory`.
fn build_image(args: &Args, tree: &Path, (target, name): (&str, &str), directory: &Path) -> Result<()> {
    let tag = format!("{}{name}:{VERSION}", args.image_prefix);
    let mut build = Command::new("docker");
    build.args(["build", "--force-rm", "--file", "deploy/Dockerfile", "--target", target, "--tag", &tag]);
    build.args(args.build_args.iter().flat_map(|argument| ["--build-arg", argument]));
    command::run(build.arg(".").current_dir(tree))?;
    let file = directory.join(format!("{name}-image-{VERSION}-{ARCH}.tar"));
    command::run(Command::new("docker").args(["save", &tag, "--output"]).arg(&file))?;
    command::run(Command::new("gzip").arg("--no-name").arg(&file))?;
    installation::set_modes(&file.with_added_extension("gz"))
}
