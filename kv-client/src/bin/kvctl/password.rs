//! Reads passwords from a file, the terminal or standard input.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use anyhow::{Context, Result};
use kv_client::command::Secret;
use kv_client::internal::input::password::{self, ask, line, terminal};
use kv_client::protocol::Credentials;
use raft_net::internal::shown_path;
use tokio::task::spawn_blocking;

use crate::exit::Usage;
use crate::options::LoginArgs;

impl LoginArgs {
    /// Reads the password for `--user`, if given.
    pub(crate) fn read_password(&mut self) -> Result<()> {
        if let Some(user) = self.user.clone().filter(|_| self.credentials.is_none()) {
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
            line.with_context(|| format!("cannot read --password-file {}", shown_path(path).display()))
        }
        None => {
            let terminal = terminal().map_err(|_none| {
                Usage("there is no terminal to ask for the password: give --user only the name, and use --password-file")
            })?;
            Ok(ask(&terminal, &format!("Password for {}: ", shown_name(user)))?)
        }
    }
}

/// A name may contain a colon, but etcdctl's users also write `NAME:PASSWORD`. So a message omits what follows it.
pub(crate) fn shown_name(user: &str) -> String {
    user.split_once(':').map_or_else(|| user.to_owned(), |(name, _rest)| format!("{name}:…"))
}

/// Reads the new password of a user from the terminal, or from standard input.
pub(crate) async fn read_new(user: &str) -> Result<Secret> {
    let user = shown_name(user);
    // Read on a blocking thread so that signals are still handled.
    Ok(spawn_blocking(move || password::new(&user)).await??)
}
