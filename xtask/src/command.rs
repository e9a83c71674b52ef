//! Runs external commands, and prints them first so that a developer can repeat them by hand.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};

use crate::workspace::{self, cargo};

/// Prints a command as it would be typed in a shell.
pub(crate) fn echo(command: &Command) {
    eprintln!("$ {}", typed(command));
}

/// Prints and runs a command.
///
/// # Errors
/// The command cannot be started, or its exit status is not 0.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    echo(command);
    let status = command.status().with_context(|| format!("cannot start `{}`", typed(command)))?;
    if !status.success() {
        bail!("`{}` failed: {status}", typed(command));
    }
    Ok(())
}

/// Builds kvd and kvctl. Returns their folder. `profile` is `debug`, `quick` or `release`.
///
/// # Errors
/// The programs cannot be built.
pub(crate) fn build_programs(profile: &str) -> Result<PathBuf> {
    let mut build = cargo(["build"]);
    if profile != "debug" {
        build.args(["--profile", profile]);
    }
    build.args(["-p", "kv-service", "--bin", "kvd", "-p", "kv-client", "--bin", "kvctl"]);
    run(build.args(["--features", "kv-client/cli"]))?;
    Ok(workspace::metadata(workspace::root())?.target_directory.join(profile))
}

/// Builds an example in release mode, and runs it in the current folder. Returns its exit status.
/// `package` contains the arguments of cargo that choose the package and its features.
///
/// # Errors
/// The example cannot be built or started, or a signal killed it.
pub(crate) fn run_example(package: &[&str], name: &str, arguments: &[OsString]) -> Result<ExitCode> {
    run(cargo(["build", "--release", "--example", name]).args(package))?;
    let metadata = workspace::metadata(workspace::root())?;
    let mut example = Command::new(metadata.target_directory.join("release/examples").join(name));
    status(example.args(arguments))
}

/// Prints and runs a command, and returns its exit status.
///
/// # Errors
/// The command cannot be started, or a signal killed it.
pub(crate) fn status(command: &mut Command) -> Result<ExitCode> {
    echo(command);
    let status = command.status().with_context(|| format!("cannot start `{}`", typed(command)))?;
    let Some(code) = status.code() else { bail!("`{}` was killed: {status}", typed(command)) };
    Ok(u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Formats a command as a shell line: its environment variables (except the one for cargo's target folder),
/// the program and the arguments.
pub(crate) fn typed(command: &Command) -> String {
    let mut words = Vec::new();
    for (name, value) in command.get_envs() {
        if let Some(value) = value
            && name != "CARGO_TARGET_DIR"
        {
            words.push(format!("{}={}", name.to_string_lossy(), quoted(&value.to_string_lossy())));
        }
    }
    words.push(quoted(&program(command.get_program())));
    words.extend(command.get_args().map(|word| quoted(&word.to_string_lossy())));
    words.join(" ")
}

/// Returns `cargo` for any path to cargo, and the shortest path for other programs.
fn program(path: &OsStr) -> String {
    let path = Path::new(path);
    let cargo = path.file_name().is_some_and(|name| name == "cargo");
    if cargo { "cargo".to_owned() } else { shown(path) }
}

/// Quotes a word for a POSIX shell, if necessary.
pub(crate) fn quoted(word: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-./:=,@%+".contains(&byte);
    if !word.is_empty() && word.bytes().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Returns the path relative to the current folder if it is inside that folder. Otherwise returns
/// it unchanged.
pub(crate) fn shown(path: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/"));
    path.strip_prefix(&here).unwrap_or(path).display().to_string()
}

#[cfg(test)]
mod tests;
