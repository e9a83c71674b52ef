//! The part of a node's fingerprint that comes from a campaign.

use super::Campaign;
use crate::fingerprint::{Mixer, Moment};

impl Campaign {
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>, moment: Moment) {
        // The term and the last entry of the request follow from other parts of the node's state.
        let Self { request, answers, ask_again_at } = self;
        mixer.flag(request.forced);
        mixer.set(answers, |mixer, (voter, granted)| {
            mixer.node(*voter);
            mixer.flag(*granted);
        });
        mixer.flag(moment.is_past(*ask_again_at));
    }
}
