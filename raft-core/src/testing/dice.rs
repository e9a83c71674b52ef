//! Random numbers that depend only on a seed, a stream and a counter, and not on earlier random numbers.
//!
//! Each component of a simulation uses its own numbered sequence of random numbers, called a stream. A change
//! to one component therefore does not affect the random choices of other components.

use std::time::Duration;

use crate::rng::Rng;

/// The random number at position `counter` in the sequence that `seed` and `stream` select.
#[must_use]
pub const fn draw(seed: u64, stream: u64, counter: u64) -> u64 {
    let stream = Rng::new(seed ^ stream.rotate_left(32)).next_u64();
    Rng::new(stream ^ counter).next_u64()
}

/// The same as [`draw`], scaled to `0..bound`. The result is 0 if `bound` is 0.
#[must_use]
pub const fn draw_below(seed: u64, stream: u64, counter: u64, bound: u64) -> u64 {
    ((draw(seed, stream, counter) as u128 * bound as u128) >> 64) as u64
}

/// A generator that yields one stream's random numbers in order.
#[derive(Clone, Debug, Default)]
pub struct Dice {
    seed: u64,
    stream: u64,
    counter: u64,
}

impl Dice {
    /// Starts at the first random number of `stream`.
    #[must_use]
    pub const fn new(seed: u64, stream: u64) -> Self {
        Self { seed, stream, counter: 0 }
    }

    /// The next random 64-bit number.
    pub const fn next_u64(&mut self) -> u64 {
        self.counter += 1;
        draw(self.seed, self.stream, self.counter)
    }

    /// A random number in `0..bound`. The result is 0 if `bound` is 0.
    pub const fn below(&mut self, bound: u64) -> u64 {
        ((self.next_u64() as u128 * bound as u128) >> 64) as u64
    }

    /// A random index into a list of `count` elements.
    pub const fn place(&mut self, count: usize) -> usize {
        self.below(count as u64) as usize
    }

    /// `true` with a probability of `permille` / 1000.
    pub const fn chance(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// A random element of `choices`.
    ///
    /// # Panics
    /// If `choices` is empty.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.place(choices.len())]
    }

    /// A duration between `min` and `max` (inclusive). All orders of magnitude are equally likely.
    pub fn span(&mut self, min: Duration, max: Duration) -> Duration {
        let (min, max) = (nanos(min).max(1), nanos(max).max(1));
        let octaves = u64::from((max / min).max(1).ilog2()) + 1;
        let floor = min << self.below(octaves);
        let ceiling = floor.saturating_mul(2).min(max);
        Duration::from_nanos(floor + self.below(ceiling.saturating_sub(floor) + 1))
    }

    /// A duration between `min` and `max` (inclusive). All durations are equally likely.
    pub fn between(&mut self, min: Duration, max: Duration) -> Duration {
        min + Duration::from_nanos(self.below(nanos(max.saturating_sub(min)) + 1))
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn distinct_inputs_give_distinct_numbers() {
        let triples = (0..16)
            .flat_map(|seed| (0..16).flat_map(move |stream| (0..16).map(move |at| (seed, stream, at))));
        let draws: BTreeSet<u64> = triples.map(|(seed, stream, at)| draw(seed, stream, at)).collect();
        assert_eq!(draws.len(), 16 * 16 * 16);
    }

    #[test]
    fn draw_below_covers_exactly_its_range() {
        let drawn: BTreeSet<u64> = (0..1000).map(|at| draw_below(1, 2, at, 7)).collect();
        assert_eq!(drawn, (0..7).collect());
        assert_eq!(draw_below(1, 2, 3, 0), 0);
    }
}
