//! Turns the times on a command line into revisions, by asking the cluster's history.

use std::str::FromStr;
use std::time::SystemTime;

use anyhow::Result;
use kv_client::Client;
use kv_client::internal::time::{Time, parse_now};

use crate::exit::Kind;

/// A revision or a time. A plain number is a revision, so a Unix time needs its `@`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Moment {
    Revision(u64),
    Time(SystemTime),
}

impl FromStr for Moment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse() {
            Ok(revision) => Ok(Self::Revision(revision)),
            Err(_) => {
                parse_now(text).map(Self::Time).map_err(|expected| format!("{expected}, or a revision"))
            }
        }
    }
}

/// Returns the revision that was current at `time`. `option` takes a revision instead.
pub(crate) async fn revision_at(client: &Client, time: SystemTime, option: &str) -> Result<u64> {
    client.revision_at(time).await?.map_err(|reason| {
        let time = Time::from_system_time(time);
        Kind::KeyNotFound
            .error(format!("cannot find the revision of {time}: {reason}; give a revision with {option}"))
    })
}
