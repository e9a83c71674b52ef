//! Selects the top rows of a `kvctl top` table that has several numeric columns (*measures*).

use std::cmp::Reverse;

/// Keeps the top `limit` items by each measure, so that an item with few requests but many bytes is not lost. The result
/// is sorted by the first measure.
pub(super) fn keep_largest<T, const N: usize>(
    items: &mut Vec<T>,
    limit: usize,
    measures: impl Fn(&T) -> [u64; N],
) {
    let mut marked: Vec<_> = items.drain(..).map(|item| (measures(&item), false, item)).collect();
    for measure in (0..N).rev() {
        marked.sort_by_key(|(values, ..)| Reverse(values[measure]));
        marked.iter_mut().take(limit).for_each(|(values, is_kept, _)| *is_kept |= values[measure] > 0);
    }
    items.extend(marked.into_iter().filter(|(_, is_kept, _)| *is_kept).map(|(.., item)| item));
}

/// Whether every measure of a longer key prefix is at least 90% of the same measure of a shorter prefix. If so, the
/// shorter prefix's row is redundant.
pub(super) fn supersedes<const N: usize>(longer: [u64; N], shorter: [u64; N]) -> bool {
    longer.into_iter().zip(shorter).all(|(part, whole)| part >= whole - whole / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_largest_items_of_each_measure() {
        let mut items = vec![[1, 900, 0], [5, 5, 0], [9, 1, 0], [2, 2, 0]];
        keep_largest(&mut items, 1, |item| *item);
        assert_eq!(items, [[9, 1, 0], [1, 900, 0]]);
    }
}
