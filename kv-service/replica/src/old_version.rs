//! Converts the commands and the state of an application between its current version and an earlier one.

use std::{fmt, io};

use super::application::Application;
use super::commands::OldCommands;
use super::encodable::Encodable;
use super::fingerprint::Fingerprint;
use super::shape::Shape;
use super::state_stream::{self, StateReader};

/// The state's serialized format in one application version.
pub(super) trait StateCodec<A> {
    fn read(&self, reader: &mut StateReader<'_>) -> Result<A, String>;
    fn write(&self, state: &A, version: u32, out: &mut dyn io::Write) -> io::Result<()>;
    fn digest(&self, state: &A) -> Option<u64>;
    fn shape(&self) -> Shape;
}

/// The current format, which needs no conversion.
pub(super) struct Native;

impl<A: Application> StateCodec<A> for Native {
    fn read(&self, reader: &mut StateReader<'_>) -> Result<A, String> {
        reader.decode()
    }

    fn write(&self, state: &A, version: u32, out: &mut dyn io::Write) -> io::Result<()> {
        state_stream::write(state, version, out)
    }

    fn digest(&self, state: &A) -> Option<u64> {
        Fingerprint::of_state(state)
    }

    fn shape(&self) -> Shape {
        Shape::of_stored::<A>()
    }
}

struct Converted<From, To> {
    from_old: From,
    to_old: To,
}

impl<A, Old: Encodable, From: Fn(Old) -> A, To: Fn(&A) -> Old> StateCodec<A> for Converted<From, To> {
    fn read(&self, reader: &mut StateReader<'_>) -> Result<A, String> {
        reader.decode().map(&self.from_old)
    }

    fn write(&self, state: &A, version: u32, out: &mut dyn io::Write) -> io::Result<()> {
        state_stream::write(&(self.to_old)(state), version, out)
    }

    fn digest(&self, state: &A) -> Option<u64> {
        Fingerprint::of_state(&(self.to_old)(state))
    }

    fn shape(&self) -> Shape {
        Shape::of_stored::<Old>()
    }
}

/// How an application reads and writes the data of one earlier version. See [`Application::old_version`].
///
/// The conversions go both ways, because a cluster keeps the old version until all its members run the new binary.
#[must_use]
pub struct OldVersion<A: Application> {
    pub(super) commands: OldCommands<A::Command>,
    pub(super) state_codec: Box<dyn StateCodec<A>>,
}

impl<A: Application> OldVersion<A> {
    /// Sets the conversions between the current and old command types. `to_old` returns `None` for a command that the old
    /// version cannot express, which [`execute`](super::Replica::execute) then rejects. If the state's type changed too,
    /// also call [`state`](Self::state).
    pub fn commands<Old: Encodable>(
        from_old: impl Fn(Old) -> A::Command + 'static,
        to_old: impl Fn(&A::Command) -> Option<Old> + 'static,
    ) -> Self {
        Self { commands: OldCommands::new(from_old, to_old), state_codec: Box::new(Native) }
    }

    /// Sets the conversions between the current and old state types. The round trip must be lossless for every state
    /// reachable through old-version commands, so only new-version commands may modify a new field.
    pub fn state<Old: Encodable>(
        self,
        from_old: impl Fn(Old) -> A + 'static,
        to_old: impl Fn(&A) -> Old + 'static,
    ) -> Self {
        Self { state_codec: Box::new(Converted { from_old, to_old }), ..self }
    }
}

impl<A: Application> fmt::Debug for OldVersion<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OldVersion").finish_non_exhaustive()
    }
}
