//! Adds pending writes to the node's fingerprint (the hash of its state).

use super::{Pending, Writes};
use crate::fingerprint::{Mixer, TimeContext};
use crate::storage::Write;
use crate::types::WriteId;

impl Writes {
    /// The age of write `id`, counted in writes: 0 for the write that is still collecting changes, 1 for the
    /// write before it, and so on.
    pub(crate) const fn age(&self, id: WriteId) -> u64 {
        self.open_id().0.saturating_sub(id.0)
    }

    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>, time: TimeContext) {
        let Self {
            open,
            open_truncated_to,
            last_closed: _,
            pending,
            completed,
            completed_at: _,
            last_duration: _,
            hard_state,
            hard_state_write,
            durable_last,
        } = self;
        mixer.option(open.as_ref(), mix_write);
        mixer.option(*open_truncated_to, Mixer::index);
        mixer.list(pending, |mixer, pending| {
            let Pending { id, submitted_at: _, hard_state, truncated_to, last } = pending;
            mixer.add(self.age(*id));
            mixer.option(*hard_state, Mixer::hard_state);
            mixer.option(*truncated_to, Mixer::index);
            mixer.option(*last, Mixer::index);
        });
        mixer.add(self.age(*completed));
        // `Raft` compares `busy_since` with half an election timeout and with a whole one, so the hash
        // reduces this time to two flags.
        mixer.option(self.busy_since(), |mixer, since| {
            mixer.flag(time.is_past(since + time.election_timeout / 2));
            mixer.flag(time.is_recent(since));
        });
        mixer.hard_state(*hard_state);
        // Once the write of the hard state is durable, its age no longer matters, so a constant replaces it.
        mixer.add(if self.is_durable(*hard_state_write) { u64::MAX } else { self.age(*hard_state_write) });
        mixer.index(*durable_last);
    }
}

fn mix_write(mixer: &mut Mixer<'_>, write: &Write) {
    let Write { id: _, hard_state, reset, truncate_from, append, fill } = write;
    mixer.option(*hard_state, Mixer::hard_state);
    mixer.option(*reset, Mixer::entry);
    mixer.option(*truncate_from, Mixer::index);
    mixer.list(append, |mixer, block| block.mix(mixer));
    mixer.list(fill, |mixer, block| block.mix(mixer));
}
