//! The result of loading a snapshot or a backup outside a node.

use kv_client::command::UserId;

use super::keys::{Keep, Loading};
use super::{Footprint, State, Stats, Store};

/// Statistics for a stored state and its full history, including data discarded while loading.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    pub stats: Stats,
    pub footprint: Footprint,
    pub users: usize,
    /// The peak size of the live data over the history. Measured only if the history is discarded while loading.
    pub peak_live: u64,
}

#[derive(Debug)]
pub struct Loaded {
    /// Has only the users and roles if loaded with [`Keep::Summary`].
    pub store: Store,
    pub summary: Summary,
}

impl Summary {
    fn from_state(state: &State) -> Self {
        let footprint = state.keys.footprint();
        Self { stats: state.stats(), footprint, users: state.access.user_count(), peak_live: footprint.live }
    }
}

impl From<Store> for Loaded {
    fn from(store: Store) -> Self {
        Self { summary: Summary::from_state(&store.state), store }
    }
}

impl Loaded {
    /// `history_bytes` is the size of the history including discarded changes, as returned by [`Loading::finish`].
    pub(super) fn new(state: State, loading: &Loading, history_bytes: u64) -> Self {
        let mut summary = Summary::from_state(&state);
        summary.stats.history_bytes = history_bytes;
        summary.footprint.history = history_bytes;
        summary.peak_live += loading.below_peak;
        let mut store = Store::with_state(state);
        match loading.keep {
            Keep::Everything => {}
            Keep::NewestRevision => store.compact_to_newest(),
            Keep::Summary => {
                let access = store.access().clone();
                store = Store::new();
                store.state.set_access(access);
            }
        }
        Self { store, summary }
    }
}

impl Store {
    /// Compacts at the newest revision, as a client would. Use only when preparing a new cluster's initial state.
    pub fn compact_to_newest(&mut self) {
        self.state.compact(self.state.keys.revision(), UserId::NONE);
    }
}
