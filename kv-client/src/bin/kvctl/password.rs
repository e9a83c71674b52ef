//! Reads passwords. A password is never a command-line argument, because other users of the machine
//! can see the arguments of a program.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kv_client::command::Secret;
use kv_client::escape::printable;
use kv_client::input::text::first_line;
use kv_client::protocol::Credentials;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::task::spawn_blocking;

use crate::exit::Usage;
use crate::options::LoginArgs;

impl LoginArgs {
    /// Reads the password of the user, if the command line names a user.
    pub(crate) fn read_password(&mut self) -> Result<()> {
        if let Some(user) = self.user.clone() {
            if user.contains(':') {
                return Err(Usage(
                    "--user takes only the name: put the password into a file for --password-file",
                )
                .into());
            }
            let password = of_user(&user, self.password_file.as_deref())?;
            self.credentials = Some(Credentials::Password { user, password });
        }
        Ok(())
    }
}

/// Reads the password with which a user logs in, from a file or from the terminal.
fn of_user(user: &str, file: Option<&Path>) -> Result<Secret> {
    match file {
        Some(path) => {
            let line = File::open(path).and_then(|file| line(BufReader::new(file)));
            line.with_context(|| format!("the password file {}", path.display()))
        }
        None => ask(&format!("Password of {user}: ")),
    }
}

/// Reads the new password of a user from the terminal, or from standard input.
pub(crate) async fn new(user: &str) -> Result<Secret> {
    let user = user.to_owned();
    let read = move || {
        if !io::stdin().is_terminal() {
            return line(io::stdin().lock()).context("the new password from standard input");
        }
        let password = ask(&format!("New password of {user}: "))?;
        ensure!(password == ask("The same password again: ")?, "the passwords differ");
        Ok(password)
    };
    // Another thread reads the password, so that the program still handles signals.
    spawn_blocking(read).await?
}

/// Reads a line from the terminal with echo turned off.
fn ask(question: &str) -> Result<Secret> {
    let terminal = File::options().read(true).write(true).open("/dev/tty");
    let mut terminal = terminal
        .map_err(|_none| Usage("there is no terminal to ask for the password: use --password-file"))?;
    let shown = tcgetattr(&terminal)?;
    let mut hidden = shown.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    write!(terminal, "{}", printable(question))?;
    tcsetattr(&terminal, OptionalActions::Flush, &hidden)?;
    let _restored = Restored { terminal: &terminal, modes: shown };
    Ok(line(BufReader::new(&terminal))?)
}

/// A guard that turns the terminal's echo back on when the guard is dropped.
struct Restored<'a> {
    terminal: &'a File,
    modes: Termios,
}

impl Drop for Restored<'_> {
    fn drop(&mut self) {
        // Errors are ignored, because the program has no other way to restore the terminal.
        tcsetattr(self.terminal, OptionalActions::Now, &self.modes).ok();
        writeln!(&mut &*self.terminal).ok();
    }
}

fn line(input: impl BufRead) -> io::Result<Secret> {
    let line = first_line(input)?;
    if line.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(Secret(line)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_the_first_line() {
        assert_eq!(line(&b"a b\r\nc\n"[..]).unwrap(), Secret("a b".to_owned()));
        assert!(line(&b"\n"[..]).is_err());
    }
}
