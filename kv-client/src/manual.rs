//! Generates man pages and shell completions from a binary's clap definition.

use std::io;
use std::path::Path;

use clap::Command;
use clap_complete::Shell;

/// Writes one man page for the binary and one for each subcommand, and the completions for bash,
/// zsh and fish. `dir` must be an existing directory.
///
/// # Errors
/// A file cannot be written.
pub fn write(command: &Command, dir: &Path) -> io::Result<()> {
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut command.clone(), command.get_name(), dir)?;
    }
    clap_mangen::generate_to(command.clone(), dir)
}
