//! Reads passwords from a file, the terminal or standard input.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use anyhow::{Context, Result};
use kv_client::command::Secret;
use kv_client::internal::input::password::{self, ask, line, terminal};
use kv_client::protocol::Credentials;
use tokio::task::spawn_blocking;

use crate::exit::Usage;
use crate::options::LoginArgs;

impl LoginArgs {
    /// Reads the password for `--user`, if given.
    pub(crate) fn read_password(&mut self) -> Result<()> {
        if let Some(user) = self.user.clone().filter(|_| self.credentials.is_none()) {
            if user.contains(':') {
                return Err(Usage(
                    "--user takes only the name: put the password in a file and pass the file with \
                     --password-file",
                )
                .into());
            }
            let password = read_for_login(&user, self.password_file.as_deref())?;
            self.credentials = Some(Credentials::Password { user, password });
        }
        Ok(())
    }
}

/// Reads the login password from `file`, or prompts for it on the terminal.
fn read_for_login(user: &str, file: Option<&Path>) -> Result<Secret> {
    match file {
        Some(path) => {
            let line = File::open(path).and_then(|file| line(BufReader::new(file)));
            line.with_context(|| format!("cannot read the password file {}", path.display()))
        }
        None => {
            let terminal = terminal().map_err(|_none| {
                Usage("there is no terminal to ask for the password: use --password-file")
            })?;
            Ok(ask(&terminal, &format!("Password for {user}: "))?)
        }
    }
}

/// Reads the new password of a user from the terminal, or from standard input.
pub(crate) async fn read_new(user: &str) -> Result<Secret> {
    let user = user.to_owned();
    // Read on a blocking thread so that signals are still handled.
    Ok(spawn_blocking(move || password::new(&user)).await??)
}
