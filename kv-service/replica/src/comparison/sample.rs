//! Takes a state's digest, and tests whether that digest can prove anything.
//!
//! Equal states get different digests if a hash set is encoded in its iteration order, or if a clone shares mutable data
//! and so includes later commands. An *audit* exposes both. It takes the digest while commands wait, and then takes
//! it again from the same clone and from decoded copies. A copy that differs from its original in more than order is no
//! such evidence, because a lossy snapshot or a corrupt derived field makes replicas really diverge.
//!
//! Invariant (only proof stops): a mismatch counts only if it persists in an audit. A replica whose digest fails an audit
//! neither offers nor stores that digest any more.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use raft_core::state_machine::{Digester, StateMachine};

use crate::application::{Application, Simple, read_state};
use crate::fingerprint::Fingerprint;
use crate::frozen_state::encoded;
use crate::schemas::Reflection;
use crate::state_copy::StateCopy;

/// A hash set of two elements keeps its order in every second copy, so it passes this many once in four billion audits.
pub(crate) const AUDIT_COPIES: u32 = 32;

/// An audit begins no further copy after this time, because a wrong state is served meanwhile.
const AUDIT_TIME: Duration = Duration::from_secs(5);

pub(crate) const UNRELIABLE_DIGEST: &str = "equal states have different digests, so comparing them proves nothing. Either \
    clones of the state share mutable data, as behind `Arc<Mutex<_>>`, or the digest depends on the order of a HashMap or \
    HashSet. Remove the sharing, use a BTreeMap or BTreeSet, or implement `state_digest` in a new version. `compared` \
    fails until that upgrade is complete, so wait for a linearizable read after each restart instead";

/// One state, as of one log entry.
pub(crate) trait Sample: Send {
    /// Does the part of an audit for which commands must wait.
    fn begin_audit(&mut self) {}

    fn fingerprint(&mut self) -> Option<Fingerprint>;

    fn can_be_copied(&self) -> bool {
        false
    }

    /// Returns false if up to `copies` decoded copies show that the [`fingerprint`](Self::fingerprint) is unreliable.
    fn is_repeatable(self: Box<Self>, _copies: u32) -> bool {
        true
    }
}

/// Returns `None` if the state machine has no digest.
pub(crate) fn take<M: StateMachine>(state: &M, version: u32) -> Option<Box<dyn Sample>> {
    let sample = Reflection::of(state).and_then(|reflection| (reflection.sample)(state, version));
    sample.or_else(|| Some(Box::new(Opaque(Some(state.prepare_digest(version)?)))))
}

/// Returns `None` unless `state` is a `Simple<A>`.
pub(crate) fn of_application<A: Application>(state: &dyn Any, version: u32) -> Option<Box<dyn Sample>> {
    let state = StateCopy::new(state.downcast_ref::<Simple<A>>()?.0.clone());
    Some(Box::new(Cloned { state, version, fingerprint: None }))
}

/// A database or a raw state machine cannot be copied. It has a digest only if it declares a canonical one.
struct Opaque(Option<Digester>);

impl Sample for Opaque {
    fn fingerprint(&mut self) -> Option<Fingerprint> {
        Fingerprint::compute(self.0.take()?)
    }
}

struct Cloned<A> {
    state: StateCopy<A>,
    version: u32,
    fingerprint: Option<Fingerprint>,
}

pub(crate) fn fingerprint_of(state: &impl Application, version: u32) -> Option<Fingerprint> {
    catch_unwind(AssertUnwindSafe(|| Fingerprint::compute(|| state.state_digest(version)))).ok()?
}

/// Whether these are the same bytes in another order.
fn is_reordered(one: &[u8], other: &[u8]) -> bool {
    let counts = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        bytes.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
        counts
    };
    one != other && counts(one) == counts(other)
}

impl<A: Application> Cloned<A> {
    /// Whether the copies show that the digest is unreliable. Returns `None` if the state cannot be copied.
    fn exposes_digest(self, copies: u32) -> Option<bool> {
        let Self { state, version, fingerprint } = self;
        let began = Instant::now();
        let original = fingerprint?;
        let bytes = encoded(&*state, version)?;
        if fingerprint_of(&*state, version)?.differs_from(original) {
            return Some(true);
        }
        drop(state);
        let mut first = None;
        for _ in 0..copies {
            let copy = StateCopy::new(read_state::<A>(&mut &bytes[..]).ok()?);
            let found = fingerprint_of(&*copy, version)?;
            // With a fixed hasher, all copies agree, but the original's order also depends on its history.
            let has_other_order =
                found.differs_from(original) && is_reordered(&bytes, &encoded(&*copy, version)?);
            if has_other_order || first.get_or_insert(found).differs_from(found) {
                return Some(true);
            }
            if began.elapsed() >= AUDIT_TIME {
                break;
            }
        }
        Some(false)
    }
}

impl<A: Application> Sample for Cloned<A> {
    fn begin_audit(&mut self) {
        if !A::CLONES_ARE_INDEPENDENT {
            self.fingerprint();
        }
    }

    fn fingerprint(&mut self) -> Option<Fingerprint> {
        if self.fingerprint.is_none() {
            self.fingerprint = fingerprint_of(&*self.state, self.version);
        }
        self.fingerprint
    }

    fn can_be_copied(&self) -> bool {
        true
    }

    fn is_repeatable(self: Box<Self>, copies: u32) -> bool {
        copies == 0
            || !matches!(catch_unwind(AssertUnwindSafe(|| self.exposes_digest(copies))), Ok(Some(true)))
    }
}
