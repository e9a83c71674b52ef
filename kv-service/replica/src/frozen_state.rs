//! Captures an application's state for a snapshot or a backup.
//!
//! A clone that shares mutable data with the state, as behind `Arc<Mutex<_>>`, would include later commands, which a
//! restart then applies twice. Nothing shows that sharing for certain, because a command may change the clone before
//! anything has looked at it.
//!
//! Invariant (frozen at its entry): the state is encoded before the next command is applied, unless the application
//! declares that its clones are independent.

use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft_core::snapshot::{SnapshotCheck, SnapshotView};

use super::application::{Application, conversions, read_state};
use super::encoding::{SKIPPED_VARIANT, UNSUPPORTED, variant_checksum};
use super::ending::panic_message;
use super::old_version::{Native, StateCodec};
use super::state_copy::StateCopy;

/// Returns a view of `state` in the format of `version`.
pub(super) fn snapshot_view<A: Application>(state: &A, version: u32) -> Box<dyn SnapshotView> {
    if A::CLONES_ARE_INDEPENDENT {
        return Box::new(FrozenState::Cloned { state: StateCopy::new(state.clone()), version });
    }
    let mut bytes = Vec::new();
    let encoded = match catch_unwind(AssertUnwindSafe(|| write(state, version, &mut bytes))) {
        Ok(Ok(variants)) => FrozenState::<A>::Encoded { bytes, variants },
        Ok(Err(error)) => FrozenState::Failed(error.to_string()),
        Err(panic) => FrozenState::Failed(format!("encoding the state panics: {}", panic_message(&*panic))),
    };
    Box::new(encoded)
}

enum FrozenState<A> {
    Encoded { bytes: Vec<u8>, variants: Option<u64> },
    Cloned { state: StateCopy<A>, version: u32 },
    Failed(String),
}

/// Writes the state, and returns the version whose format it has.
fn encode<A: Application>(state: &A, version: u32, out: &mut dyn Write) -> io::Result<u32> {
    match conversions::<A>(version) {
        Ok(Some(old)) => old.state_codec.write(state, version, out).map(|()| version),
        // `Err` means that this binary does not support the cluster's version, which can happen because every new
        // cluster starts at version 1. Write the current format in that case too.
        Ok(None) | Err(_) => Native.write(state, A::VERSION, out).map(|()| A::VERSION),
    }
}

/// Returns the bytes of an unchecked snapshot.
pub(super) fn encoded(state: &impl Application, version: u32) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    encode(state, version, &mut bytes).ok().map(|_| bytes)
}

/// Writes the state, and returns its `variant_checksum` if the decoded state must have the same. An old version's type may
/// have different enum variants.
fn write<A: Application>(state: &A, version: u32, out: &mut dyn Write) -> io::Result<Option<u64>> {
    let is_native = encode(state, version, out)? == A::VERSION;
    Ok(if is_native { variant_checksum(state) } else { None })
}

/// Like [`write`], but fails on evidence that the clone is not independent after all.
fn write_clone<A: Application>(state: &A, version: u32, out: &mut dyn Write) -> io::Result<Option<u64>> {
    let before = state.state_digest(version);
    let variants = write(state, version, out)?;
    if state.state_digest(version) != before {
        return Err(io::Error::other(
            "a clone of the state changed its digest while it was written, so it shares mutable data with the state, \
             for example behind `Arc<Mutex<_>>`: remove `CLONES_ARE_INDEPENDENT`, or that sharing",
        ));
    }
    Ok(variants)
}

/// Every snapshot is test-decoded, because an undecodable one would stop the replica for good once the log is compacted.
fn verify<A: Application>(written: &mut dyn Read, variants: Option<u64>) -> io::Result<()> {
    let state = read_state::<A>(written).map_err(|error| match A::IS_SERDE {
        true => io::Error::other(format!("{error}. {UNSUPPORTED}")),
        false => io::Error::other(error),
    })?;
    let state = StateCopy::new(state);
    if variants.is_some() && variant_checksum(&*state) != variants {
        return Err(io::Error::other(format!("in the state, {SKIPPED_VARIANT}")));
    }
    Ok(())
}

impl<A: Application> SnapshotView for FrozenState<A> {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut bytes = Vec::new();
        if let Some(check) = self.write_unchecked(&mut bytes)? {
            check(&mut &bytes[..])?;
        }
        out.write_all(&bytes)
    }

    fn write_unchecked(&self, out: &mut dyn Write) -> io::Result<Option<SnapshotCheck>> {
        let variants = match self {
            Self::Encoded { bytes, variants } => out.write_all(bytes).map(|()| *variants)?,
            Self::Cloned { state, version } => write_clone(&**state, *version, out)?,
            Self::Failed(reason) => return Err(io::Error::other(reason.clone())),
        };
        Ok(Some(Box::new(move |written| verify::<A>(written, variants))))
    }
}
