//! Adds the configurations of the log to the node's fingerprint (the hash of its state).

use super::ConfigurationHistory;
use crate::fingerprint::Mixer;

impl ConfigurationHistory {
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        mixer.list(&self.0, |mixer, (set_at, configuration)| {
            mixer.index(*set_at);
            mixer.option(configuration.as_deref(), |mixer, configuration| configuration.mix(mixer));
        });
    }
}
