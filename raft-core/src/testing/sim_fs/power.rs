//! Chooses which unsynced effects survive a power failure.

use super::file_data::SECTOR_BYTES;
use crate::testing::dice::{draw, draw_below};

/// Selects which unsynced effects survive a power failure. An effect is a change to a file's length, to a sector or to
/// a directory entry. Effects are numbered from 0: first the length and sectors of each file, then the directory entry
/// changes, oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PowerLoss {
    /// No effect survives.
    NothingUnsynced,
    /// All effects survive.
    EverythingUnsynced,
    /// Each effect survives with a probability of one half. The number is the random seed.
    Coin(u64),
    /// The same as `Coin`, but some surviving sectors are torn: only their first bytes are written.
    Torn(u64),
    /// All effects except this one survive.
    AllBut(usize),
    /// Only this effect survives.
    Only(usize),
    /// A bitmask of the surviving effects, with effect 0 in the lowest bit.
    Subset(u64),
}

/// The maximum number of effects for which [`PowerLoss::choices`] includes every subset.
const MAX_EXHAUSTIVE: usize = 6;
/// The number of random subsets that [`PowerLoss::choices`] includes when there are more than [`MAX_EXHAUSTIVE`] effects.
/// Half of the subsets have torn sectors.
const SAMPLES: u64 = 16;
/// If there are too many subsets to try, [`PowerLoss::choices`] picks up to this many effects, and adds an `Only` and
/// an `AllBut` choice for each.
const MAX_SINGLED_OUT: usize = 32;

impl PowerLoss {
    /// The power failures that a test should try on a disk with `effects` unsynced effects. There are at most
    /// 82 choices.
    #[must_use]
    pub fn choices(effects: usize, seed: u64) -> Vec<Self> {
        let torn = |count| (0..count).map(move |number| Self::Torn(draw(seed, 2, number)));
        if effects == 0 {
            return vec![Self::NothingUnsynced];
        }
        if effects <= MAX_EXHAUSTIVE {
            return (0..1 << effects).map(Self::Subset).chain(torn(4)).collect();
        }
        let step = effects.div_ceil(MAX_SINGLED_OUT);
        let singled_out = (0..effects).step_by(step);
        let coins = (0..SAMPLES / 2).map(|number| Self::Coin(draw(seed, 3, number)));
        [Self::NothingUnsynced, Self::EverythingUnsynced]
            .into_iter()
            .chain(singled_out.flat_map(|effect| [Self::Only(effect), Self::AllBut(effect)]))
            .chain(coins)
            .chain(torn(SAMPLES / 2))
            .collect()
    }

    /// Whether the effect with index `number` survives.
    pub(super) fn keeps(self, seed: u64, number: usize) -> bool {
        match self {
            Self::NothingUnsynced => false,
            Self::EverythingUnsynced => true,
            Self::Coin(choice) | Self::Torn(choice) => draw(seed, choice, number as u64) & 1 == 1,
            Self::AllBut(lost) => number != lost,
            Self::Only(kept) => number == kept,
            Self::Subset(bits) => number < 64 && bits >> number & 1 == 1,
        }
    }

    /// How many leading bytes of a sector survive. `number` is the sector's index among the effects.
    pub(super) fn surviving_sector_bytes(self, seed: u64, number: usize) -> usize {
        match (self.keeps(seed, number), self) {
            (false, _) => 0,
            (true, Self::Torn(choice)) => {
                // Half of the surviving sectors are complete. The others are cut at a random position.
                let cut = draw_below(seed, !choice, number as u64, 2 * SECTOR_BYTES as u64) as usize;
                cut.min(SECTOR_BYTES)
            }
            (true, _) => SECTOR_BYTES,
        }
    }
}
