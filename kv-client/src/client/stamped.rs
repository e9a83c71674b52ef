//! Scans and watches that also tell who made each change, and when.

use super::scan::Scan;
use super::watch::{Update, Watch};
use crate::command::records::Record;
use crate::error::Error;
use crate::protocol::Stamp;

/// A [`Scan`] or a [`Watch`] that returns a [`Stamp`] with each item.
#[derive(Debug)]
pub struct Stamped<T>(T);

impl Scan {
    /// Adds the stamp of each key's last change. Call this method before [`next`](Self::next).
    #[must_use]
    pub const fn stamped(mut self) -> Stamped<Self> {
        self.wants_stamps = true;
        Stamped(self)
    }
}

impl Stamped<Scan> {
    /// Returns the next key, or `None` after the last one.
    ///
    /// # Errors
    /// See [`Scan::next`].
    pub async fn next(&mut self) -> Result<Option<(Record, Stamp)>, Error> {
        let Some(record) = self.0.next().await? else { return Ok(None) };
        let stamp = self.0.stamps.get(&record.meta.mod_revision).cloned();
        Ok(Some((record, stamp.unwrap_or_default())))
    }
}

impl Watch {
    /// Adds the stamp of each revision. Call this method before [`next`](Self::next).
    #[must_use]
    pub const fn stamped(mut self) -> Stamped<Self> {
        self.wants_stamps = true;
        Stamped(self)
    }
}

impl Stamped<Watch> {
    /// Waits for the next revision that changes a watched key. This method is cancel-safe.
    ///
    /// # Errors
    /// See [`Watch::next`].
    pub async fn next(&mut self) -> Result<(Update, Stamp), Error> {
        let update = self.0.next().await?;
        let stamp = self.0.stamps.remove(&update.revision);
        Ok((update, stamp.unwrap_or_default()))
    }

    /// See [`Watch::seen`].
    #[must_use]
    pub fn seen(&self) -> u64 {
        self.0.seen()
    }
}
