//! Encodes and decodes an application's commands in each version that it supports.

use std::cmp::Ordering;
use std::fmt;

use raft_core::error::ProposeError;

use super::encodable::Encodable;
use super::encoding::{StoredCommand, Unencodable, encode};
use super::shape::Shape;

type Decode<C> = Box<dyn Fn(StoredCommand<'_>) -> Result<C, String>>;
type Encode<C> = Box<dyn Fn(&C) -> Option<Result<Vec<u8>, Unencodable>>>;

/// Converts between the current command type and that of an earlier version. See
/// [`DiskApplication::old_version`](super::DiskApplication::old_version).
#[must_use]
#[non_exhaustive]
pub struct OldCommands<C> {
    decode: Decode<C>,
    encode: Encode<C>,
    shape: fn() -> Shape,
}

impl<C> OldCommands<C> {
    /// `to_old` returns `None` for a command that the old version cannot express. `execute` refuses such a command until
    /// all members are upgraded.
    pub fn new<Old: Encodable>(
        from_old: impl Fn(Old) -> C + 'static,
        to_old: impl Fn(&C) -> Option<Old> + 'static,
    ) -> Self {
        Self {
            decode: Box::new(move |stored| stored.decode().map(&from_old)),
            encode: Box::new(move |command| to_old(command).map(|old| encode(&old))),
            shape: Shape::of_stored::<Old>,
        }
    }
}

impl<C> fmt::Debug for OldCommands<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OldCommands").finish_non_exhaustive()
    }
}

/// Returns the conversions for `version`, or `None` if it equals `newest`. The caller prefixes the error text with a
/// subject, such as "the command in entry 7".
pub(super) fn conversions<T>(
    version: u32,
    newest: u32,
    old_version: fn(u32) -> Option<T>,
) -> Result<Option<T>, String> {
    let unsupported = || format!("has version {version}, but `old_version` has no conversions for it");
    match version.cmp(&newest) {
        Ordering::Equal => Ok(None),
        Ordering::Less => old_version(version).map(Some).ok_or_else(unsupported),
        Ordering::Greater => Err(format!(
            "has version {version}, but this binary is at version {newest}: start the newer binary"
        )),
    }
}

pub(super) fn decode_error(version: u32, reason: &str) -> String {
    format!(
        "does not decode as version {version} ({reason}): if its type has changed, raise `VERSION`, and convert the old \
         type in `old_version`"
    )
}

pub(super) struct Codec<C> {
    pub(super) newest: u32,
    pub(super) old_version: fn(u32) -> Option<OldCommands<C>>,
}

impl<C: Encodable> Codec<C> {
    pub(super) fn conversions(&self, version: u32) -> Result<Option<OldCommands<C>>, String> {
        conversions(version, self.newest, self.old_version)
    }

    /// Returns `None` for an unsupported version.
    pub(super) fn shape(&self, version: u32) -> Option<Shape> {
        Some(self.conversions(version).ok()?.map_or_else(Shape::of_stored::<C>, |old| (old.shape)()))
    }

    /// Returns an entry's version and command.
    pub(super) fn decode(&self, payload: &[u8]) -> Result<(u32, C), String> {
        let read = |stored: StoredCommand<'_>| {
            let command = match self.conversions(stored.version)? {
                Some(old) => (old.decode)(stored),
                None => stored.decode(),
            };
            command
                .map(|command| (stored.version, command))
                .map_err(|reason| decode_error(stored.version, &reason))
        };
        let stored = StoredCommand::from_entry(payload);
        // A payload may end with a trailer of metadata, which `from_entry` strips. A command's own last bytes can look
        // like a trailer, so if decoding fails, retry with the entire payload.
        read(stored)
            .or_else(|reason| stored.as_raw_command().and_then(|whole| read(whole).ok()).ok_or(reason))
    }

    pub(super) fn encode(&self, command: &C, version: u32) -> Result<Vec<u8>, ProposeError> {
        let encoded = if version == self.newest {
            Some(encode(command))
        } else {
            (self.old_version)(version).and_then(|old| (old.encode)(command))
        };
        match encoded {
            Some(Ok(bytes)) => Ok(bytes),
            Some(Err(Unencodable::OtherVariant)) => Err(ProposeError::Misread),
            Some(Err(Unencodable::Custom(reason))) => {
                tracing::warn!(reason, "refused a command that cannot be encoded and decoded");
                Err(ProposeError::Unencodable)
            }
            Some(Err(error)) => panic!("postcard cannot encode and decode the command: {error}"),
            None => Err(ProposeError::TooNew { version }),
        }
    }
}
