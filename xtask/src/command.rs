//! Runs external commands, and prints them first so that a developer can repeat them by hand.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Output, Stdio};

use anyhow::{Context, Result, bail, ensure};

/// Prints a command as it would be typed in a shell.
pub(crate) fn echo(command: &Command) {
    eprintln!("$ {}", shell_line(command));
}

/// Prints and runs a command.
///
/// # Errors
/// The command cannot be started, or its exit status is not 0.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    echo(command);
    let status = command.status().with_context(|| format!("cannot start `{}`", shell_line(command)))?;
    if !status.success() {
        bail!("`{}` failed: {status}", shell_line(command));
    }
    Ok(())
}

/// Runs a command, and returns its command line and output instead of printing them. This keeps the output of parallel
/// commands from being interleaved.
///
/// # Errors
/// The command cannot be started, or its exit status is not 0. The error contains the output.
pub(crate) fn run_captured(command: &mut Command) -> Result<String> {
    let line = shell_line(command);
    let Output { status, stdout, stderr } =
        command.output().with_context(|| format!("cannot start `{line}`"))?;
    let text = String::from_utf8_lossy(&[stderr, stdout].concat()).into_owned();
    if !status.success() {
        bail!("`{line}` failed: {status}\n{text}");
    }
    Ok(format!("$ {line}\n{text}"))
}

/// Runs a command and returns its stdout without the trailing newline.
///
/// # Errors
/// The command cannot be started, or fails.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot start {program}: install it"))?;
    ensure!(output.status.success(), "{program}: {}", output.status);
    Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
}

/// Prints and runs a command, and passes each line of its output to `on_line`. Returns whether its exit status is 0.
///
/// # Errors
/// The command cannot be started.
pub(crate) fn stream_lines(mut command: Command, mut on_line: impl FnMut(&str)) -> Result<bool> {
    echo(&command);
    let (output, writer) = io::pipe()?;
    let child = command.stdout(writer.try_clone()?).stderr(writer).spawn();
    let mut child = child.with_context(|| format!("cannot start `{}`", shell_line(&command)))?;
    // `command` holds the pipe's write end, so drop it or the loop below would never see EOF.
    drop(command);
    for line in BufReader::new(output).split(b'\n') {
        on_line(&String::from_utf8_lossy(&line?));
    }
    Ok(child.wait()?.success())
}

/// Prints and runs a command, and returns its exit status.
///
/// # Errors
/// The command cannot be started, or a signal killed it.
pub(crate) fn status(command: &mut Command) -> Result<ExitCode> {
    echo(command);
    let status = command.status().with_context(|| format!("cannot start `{}`", shell_line(command)))?;
    let Some(code) = status.code() else { bail!("`{}` was killed: {status}", shell_line(command)) };
    Ok(u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Formats a command as a shell line: its environment variables (except the one for cargo's target directory),
/// the program and the arguments.
pub(crate) fn shell_line(command: &Command) -> String {
    let mut words = Vec::new();
    for (name, value) in command.get_envs() {
        if let Some(value) = value
            && name != "CARGO_TARGET_DIR"
        {
            words.push(format!("{}={}", name.to_string_lossy(), quoted(&value.to_string_lossy())));
        }
    }
    words.push(quoted(&display_binary(command.get_program())));
    words.extend(command.get_args().map(|word| quoted(&word.to_string_lossy())));
    words.join(" ")
}

/// Returns `cargo` for any path to cargo. Other binaries are formatted with `display_path`.
fn display_binary(path: &OsStr) -> String {
    let path = Path::new(path);
    let cargo = path.file_name().is_some_and(|name| name == "cargo");
    if cargo { "cargo".to_owned() } else { display_path(path) }
}

/// Quotes a word for a POSIX shell, if necessary.
pub(crate) fn quoted(word: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-./:=,@%+".contains(&byte);
    if !word.is_empty() && word.bytes().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Returns the path relative to the current directory if it is inside that directory. Otherwise returns
/// it unchanged.
pub(crate) fn display_path(path: &Path) -> String {
    let cwd = std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/"));
    path.strip_prefix(&cwd).unwrap_or(path).display().to_string()
}

#[cfg(test)]
mod tests;
