//! Defragments the heap by moving key versions out of sparsely used allocator pages.
//!
//! The allocator groups blocks of one size into pages and returns only empty pages to the kernel, so a single surviving
//! value can pin a whole page. A [`Relocation`] plan lists the versions in sparse pages, page by page. Reallocating
//! those versions fills the gaps in other pages. Once a page has received a version, nothing more is moved out of it.

use foldhash::{HashMap, HashSet};

use super::history::NO_POSITION;
use super::{Keys, Version};

/// mimalloc's page sizes, by maximum block size. Larger blocks each occupy their own page.
const PAGES: [PageKind; 2] = [
    PageKind { largest_block: 10 << 10, bytes: 64 << 10 },
    PageKind { largest_block: 80 << 10, bytes: 512 << 10 },
];

/// Limits that keep each step short enough for the consensus thread.
const VERSIONS_PER_STEP: usize = 512;
const BYTES_PER_STEP: usize = 1 << 20;

struct PageKind {
    largest_block: usize,
    bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Page {
    number: usize,
    bytes: usize,
}

impl Page {
    /// Returns the page that holds a version, and the version's block size.
    fn containing(version: &Version) -> Option<(Self, usize)> {
        let (address, length) = version.allocation();
        let block = mimalloc::good_size(length);
        let kind = PAGES.iter().find(|kind| block <= kind.largest_block)?;
        Some((Self { number: address / kind.bytes, bytes: kind.bytes }, block))
    }

    const fn is_sparse(self, used: usize, block: usize) -> bool {
        let free = self.bytes.saturating_sub(used);
        free >= self.bytes / 16 && free >= 2 * block
    }
}

/// The versions still to be moved. The plan holds references to them, so they cannot be freed yet.
#[derive(Debug, Default)]
pub struct Relocation {
    /// Each version, with the history position of the change that replaced it, or `NO_POSITION`. Versions are popped
    /// from the end, so those in the sparsest page come last.
    versions: Vec<(Version, u64)>,
    /// The pages that versions have been moved into.
    filled: HashSet<Page>,
    /// Total free space in the sparse pages.
    pub gap_bytes: u64,
}

impl Relocation {
    pub const fn is_done(&self) -> bool {
        self.versions.is_empty()
    }
}

impl Keys {
    /// Builds a relocation plan. This scans all versions twice, so run it on a separate thread.
    pub(crate) fn plan_relocation(&self) -> Relocation {
        let mut used = HashMap::<Page, (usize, usize)>::default();
        for (page, block) in self.versions().filter_map(|(version, _)| Page::containing(version)) {
            let (bytes, largest) = used.entry(page).or_default();
            *bytes += block;
            *largest = block.max(*largest);
        }
        used.retain(|page, (bytes, block)| page.is_sparse(*bytes, *block));
        let rank = |version: &Version| {
            let (page, _) = Page::containing(version)?;
            let (bytes, _) = used.get(&page)?;
            Some((100 * page.bytes.saturating_sub(*bytes) / page.bytes, page))
        };
        let mut versions = Vec::new();
        if !used.is_empty() {
            let sparse = self.versions().filter(|(version, _)| rank(version).is_some());
            versions.extend(sparse.map(|(version, position)| (version.clone(), position)));
        }
        // Sorting by address groups the versions by page without dereferencing them.
        versions.sort_unstable_by_key(|(version, _)| version.address());
        let page = |(version, _): &(Version, u64)| Page::containing(version).map(|(page, _)| page);
        let mut runs: Vec<_> = versions.chunk_by(|left, right| page(left) == page(right)).collect();
        runs.sort_by_cached_key(|run| rank(&run[0].0));
        let gap_bytes = used.iter().map(|(page, (bytes, _))| (page.bytes - bytes) as u64).sum();
        Relocation { versions: runs.concat(), gap_bytes, ..Relocation::default() }
    }

    /// Yields each readable version once, with the history position of the change that replaced it. Current versions
    /// and tombstones have `NO_POSITION`.
    fn versions(&self) -> impl Iterator<Item = (&Version, u64)> {
        let past = self.changes.iter_with_positions().flat_map(|(position, change)| {
            let tombstone = change.new.is_tombstone().then_some((&change.new, NO_POSITION));
            change.old.as_ref().map(|old| (old, position)).into_iter().chain(tombstone)
        });
        self.current().map(|version| (version, NO_POSITION)).chain(past)
    }

    /// Moves the plan's next batch of versions and returns the number of bytes moved.
    pub(crate) fn relocate(&mut self, plan: &mut Relocation) -> u64 {
        let mut bytes = 0;
        for _ in 0..VERSIONS_PER_STEP {
            let Some((old, replaced_at)) = plan.versions.pop_if(|_| bytes < BYTES_PER_STEP) else { break };
            if Page::containing(&old).is_some_and(|(page, _)| plan.filled.contains(&page)) {
                continue;
            }
            if let Some(new) = self.move_version(&old, replaced_at) {
                plan.filled.extend(Page::containing(&new).map(|(page, _)| page));
                bytes += new.allocation().1;
            }
        }
        bytes as u64
    }

    /// Copies a version and redirects all references to the copy. Returns `None` if a write has made the plan entry
    /// stale.
    fn move_version(&mut self, old: &Version, replaced_at: u64) -> Option<Version> {
        let tree = if old.is_tombstone() { &mut self.tombstones } else { &mut self.live };
        let new = if tree.get(old.key()).is_some_and(|stored| stored.ptr_eq(old)) {
            tree.set(old.key(), |_| old.duplicate()).1
        } else if old.is_tombstone() {
            old.duplicate()
        } else {
            let slot = self.changes.replaced_version(replaced_at).filter(|stored| stored.ptr_eq(old))?;
            *slot = old.duplicate();
            slot.clone()
        };
        if let Some(slot) = self.changes.created_version(old).filter(|stored| stored.ptr_eq(old)) {
            *slot = new.clone();
        }
        Some(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(keys: &Keys) -> impl PartialEq + std::fmt::Debug {
        let history: Vec<_> = keys
            .history()
            .map(|change| (change.new.pair(), change.old.as_ref().map(Version::pair)))
            .collect();
        let past: Vec<_> = (1..=keys.revision()).map(|revision| keys.sum_at(revision)).collect();
        (keys.current().map(Version::pair).collect::<Vec<_>>(), history, past, keys.footprint())
    }

    #[test]
    fn a_move_replaces_each_reference_and_changes_no_content() {
        let mut keys = Keys::default();
        for round in 0..40_u8 {
            let mut draft = keys.draft();
            match round % 4 {
                3 => _ = keys.delete(&mut draft, &[round % 5]),
                _ => _ = keys.put(&mut draft, &[round % 5], Some(&[round; 300]), None),
            }
            keys.commit(draft);
        }
        let before = keys.clone();
        let all: Vec<_> = before.versions().collect();
        for (version, replaced_at) in &all {
            assert!(keys.move_version(version, *replaced_at).is_some());
        }
        assert_eq!(contents(&keys), contents(&before));
        let changed = keys.history().flat_map(|change| change.old.iter().chain([&change.new]));
        let addresses: HashSet<_> = changed.chain(keys.current()).map(Version::address).collect();
        assert_eq!(addresses.len(), all.len(), "all references to a version point to the same copy");
        assert!(all.iter().all(|(old, _)| !addresses.contains(&old.address())));
    }

    #[test]
    fn a_plan_skips_overwritten_versions() {
        let mut keys = Keys::default();
        let put = |keys: &mut Keys, value: &[u8]| {
            let mut draft = keys.draft();
            keys.put(&mut draft, b"key", Some(value), None);
            keys.commit(draft);
        };
        put(&mut keys, b"old");
        let mut plan = keys.plan_relocation();
        assert!(!plan.is_done());
        put(&mut keys, b"new");
        let before = keys.clone();
        assert_eq!((keys.relocate(&mut plan), plan.is_done()), (0, true));
        assert_eq!(contents(&keys), contents(&before));
    }
}
