//! The size of the keys and their history.

/// A store's size in bytes, counted in the same way as for the storage quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Footprint {
    /// The keys, values and leases.
    pub live: u64,
    /// The history, including compacted changes that are not freed yet.
    pub history: u64,
    /// The extra memory that deleting every key would use until the next compaction.
    pub deletion: u64,
}

impl Footprint {
    pub const fn size(self) -> u64 {
        self.live + self.history
    }
}
