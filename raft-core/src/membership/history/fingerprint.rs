//! Adds the configurations of the log to a node's fingerprint.

use super::Configurations;
use crate::fingerprint::Mixer;

impl Configurations {
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        mixer.list(&self.0, |mixer, (set_at, configuration)| {
            mixer.index(*set_at);
            mixer.option(configuration.as_deref(), |mixer, configuration| configuration.mix(mixer));
        });
    }
}
