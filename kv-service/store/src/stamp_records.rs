//! Writes and reads the stamps in a snapshot.
//!
//! A stamp record applies to the following versions, up to the next one. An author record likewise applies to the following
//! stamps. Both start out as unknown, so a state without stamps has neither record.

use std::collections::HashMap;
use std::io::{self, Write};

use super::keys::{Author, Stamp};
use super::record;

#[derive(Default)]
pub(super) struct StampWriter {
    name: String,
    body: [u8; 7],
}

fn name_in(stamp: &Stamp) -> &str {
    stamp.author.as_ref().map_or("", Author::name)
}

impl StampWriter {
    /// Writes a stamp record, after an author record if the user has changed.
    pub(super) fn write(&mut self, out: &mut impl Write, stamp: &Stamp) -> io::Result<()> {
        let name = name_in(stamp);
        if name != self.name {
            name.clone_into(&mut self.name);
            out.write_all(&record::head(record::AUTHOR, name.len()))?;
            out.write_all(name.as_bytes())?;
        }
        self.body = stamp.encode();
        out.write_all(&record::head(record::STAMP, self.body.len()))?;
        out.write_all(&self.body)
    }

    /// Like [`write`](Self::write), but writes nothing if the last stamp still applies.
    pub(super) fn update(&mut self, out: &mut impl Write, stamp: &Stamp) -> io::Result<()> {
        if stamp.encode() == self.body && name_in(stamp) == self.name {
            return Ok(());
        }
        self.write(out, stamp)
    }
}

#[derive(Default)]
pub(super) struct StampReader {
    /// Lets all versions of a user share one name.
    authors: HashMap<Box<str>, Author>,
    author: Option<Author>,
    pub(super) current: Stamp,
}

impl StampReader {
    pub(super) fn read_author(&mut self, body: &[u8]) -> Option<()> {
        let name = str::from_utf8(body).ok()?;
        if !name.is_empty() && !self.authors.contains_key(name) {
            self.authors.insert(name.into(), Author::new(name));
        }
        self.author = self.authors.get(name).cloned();
        Some(())
    }

    pub(super) fn read_stamp(&mut self, body: &[u8]) -> Option<()> {
        self.current = Stamp::decode(self.author.clone(), body)?;
        Some(())
    }
}
