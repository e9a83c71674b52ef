//! Converts the commands and the state of an application between its current version and an earlier one.

use std::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::application::Application;
use super::encoding::{Stored, encode};

type Read<T> = Box<dyn Fn(Stored<'_>) -> Result<T, String>>;
type Write<T, Written> = Box<dyn Fn(&T) -> Written>;

/// How a program reads and writes the data of one earlier version. See [`Application::old_version`].
///
/// The conversions go both ways, because a cluster keeps the old version until all its members run the new program.
#[must_use]
pub struct OldVersion<A: Application> {
    pub(super) read_command: Read<A::Command>,
    pub(super) write_command: Write<A::Command, Option<postcard::Result<Vec<u8>>>>,
    pub(super) read_state: Read<A>,
    pub(super) write_state: Write<A, postcard::Result<Vec<u8>>>,
}

impl<A: Application> OldVersion<A> {
    /// Converts commands from and to their old type. `to_old` returns `None` for a command that the old version lacks,
    /// and [`execute`](super::Replica::execute) then refuses it. The state has the same type as before, unless you add
    /// [`state`](Self::state).
    pub fn commands<Old: Serialize + DeserializeOwned>(
        from_old: impl Fn(Old) -> A::Command + 'static,
        to_old: impl Fn(&A::Command) -> Option<Old> + 'static,
    ) -> Self {
        Self {
            read_command: Box::new(move |stored| stored.decode().map(&from_old)),
            write_command: Box::new(move |command| to_old(command).map(|old| encode(&old))),
            read_state: Box::new(|stored| stored.decode()),
            write_state: Box::new(encode),
        }
    }

    /// Converts the state from and to its old type. Both together must keep each state that commands of the old version
    /// can produce. So only commands of the new version may change a new field.
    pub fn state<Old: Serialize + DeserializeOwned>(
        self,
        from_old: impl Fn(Old) -> A + 'static,
        to_old: impl Fn(&A) -> Old + 'static,
    ) -> Self {
        Self {
            read_state: Box::new(move |stored| stored.decode().map(&from_old)),
            write_state: Box::new(move |state| encode(&to_old(state))),
            ..self
        }
    }
}

impl<A: Application> fmt::Debug for OldVersion<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OldVersion").finish_non_exhaustive()
    }
}
