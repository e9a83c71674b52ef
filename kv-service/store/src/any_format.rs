//! Chooses the reader of a snapshot by its first record.

use std::io::Read;

use super::keys::Keep;
use super::snapshot::{Records, Restorer};
use super::{Loaded, RestoreError, Store, format_0};

impl Loaded {
    /// Reads a snapshot of any format.
    pub fn read(reader: &mut dyn Read, keep: Keep) -> Result<Self, RestoreError> {
        let mut records = Records::new(reader);
        let first = records.next()?.into_owned();
        if format_0::is_header(&first) {
            return Ok(Store::with_state(format_0::read(&first, records)?).into());
        }
        Restorer::new(&first, keep)?.finish(records)
    }
}
