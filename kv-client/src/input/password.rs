//! Reads passwords. A password is never a command-line argument, because other users of the machine
//! can see the arguments of a program.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Write};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use super::text::first_line;
use crate::command::Secret;
use crate::escape::printable;

/// Opens the terminal of this process.
///
/// # Errors
/// The process has no terminal.
pub fn terminal() -> io::Result<File> {
    File::options().read(true).write(true).open("/dev/tty")
}

/// Reads a new password: twice from a terminal, or once from redirected standard input.
///
/// # Errors
/// The input is empty or cannot be read, or the two passwords differ.
pub fn new(user: &str) -> io::Result<Secret> {
    let context = |what: &str, error: io::Error| io::Error::new(error.kind(), format!("{what}: {error}"));
    if !io::stdin().is_terminal() {
        return line(io::stdin().lock())
            .map_err(|error| context("cannot read the new password from standard input", error));
    }
    let terminal =
        terminal().map_err(|error| context("cannot open the terminal to ask for the new password", error))?;
    let password = ask(&terminal, &format!("New password for {user}: "))?;
    match password == ask(&terminal, "Retype the password: ")? {
        true => Ok(password),
        false => Err(io::Error::other("the passwords differ")),
    }
}

/// Reads a line from the terminal with echo turned off.
///
/// # Errors
/// See [`line()`].
pub fn ask(mut terminal: &File, prompt: &str) -> io::Result<Secret> {
    let original = tcgetattr(terminal)?;
    let mut no_echo = original.clone();
    no_echo.local_modes.remove(LocalModes::ECHO);
    write!(terminal, "{}", printable(prompt))?;
    tcsetattr(terminal, OptionalActions::Flush, &no_echo)?;
    let _guard = EchoGuard { terminal, modes: original };
    line(BufReader::new(terminal))
}

/// Restores the terminal's echo when dropped.
struct EchoGuard<'a> {
    terminal: &'a File,
    modes: Termios,
}

impl Drop for EchoGuard<'_> {
    fn drop(&mut self) {
        // Errors are ignored, because the program has no other way to restore the terminal.
        tcsetattr(self.terminal, OptionalActions::Now, &self.modes).ok();
        writeln!(&mut &*self.terminal).ok();
    }
}

/// Returns the first line as a password.
///
/// # Errors
/// The line is empty, or cannot be read.
pub fn line(input: impl BufRead) -> io::Result<Secret> {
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
