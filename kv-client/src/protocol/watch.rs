//! Watch queries.

use serde::{Deserialize, Serialize};

use crate::command::{CommandError, Limits};

/// Requests the next changes of the keys from `start` to `end`. The node responds as soon as one of these keys
/// changes. If no key changes before the deadline of the request, the response is empty.
///
/// [`Answer::Changes`](super::Answer::Changes) contains the `revision` and `after` for the next query. A
/// client that uses these values receives each change once and in order, even if it switches to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchQuery {
    /// The first key of the range. An empty `start` means the first key of the store.
    #[serde(with = "serde_bytes")]
    pub start: Vec<u8>,
    /// The end of the range (exclusive). With an empty `end`, the range includes the last key of
    /// the store.
    #[serde(with = "serde_bytes")]
    pub end: Vec<u8>,
    /// The revision to start watching from. With 0, the watch starts after the responding node's current revision.
    pub revision: u64,
    /// Normally empty. If the client has received only some changes of `revision`, this is the last key that
    /// it received. The response continues after this key.
    #[serde(with = "serde_bytes")]
    pub after: Vec<u8>,
    /// Whether each change includes the key's previous version.
    pub previous: bool,
    /// Whether to filter out puts.
    pub skip_puts: bool,
    /// Whether to filter out deletes.
    pub skip_deletes: bool,
}

impl WatchQuery {
    /// Creates a query for the changes of one key.
    #[must_use]
    pub fn key(key: &[u8]) -> Self {
        Self { start: key.to_vec(), end: [key, &[0]].concat(), ..Self::default() }
    }

    /// Returns the key if the range contains only one key.
    #[must_use]
    pub fn single(&self) -> Option<&[u8]> {
        let key = self.end.strip_suffix(&[0]);
        key.filter(|key| *key == self.start && !key.is_empty())
    }

    /// Checks the length of every key.
    ///
    /// # Errors
    /// [`CommandError::Limit`]: the server must refuse the request.
    pub fn check(&self) -> Result<(), CommandError> {
        Limits::PLAIN.check_range(&self.start, &self.end, &self.after)
    }
}
