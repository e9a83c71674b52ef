//! Sorts the changes of a revision by key, and remembers their execution order.
//!
//! Searches and native watches need key order, whereas etcd watches need execution order. The latter is stored as a
//! permutation in [`Change::order_offset`], which is all zeros if the two orders agree.

use super::Change;

/// Sorts `changes` by key. The input is in execution order, which is recorded if `keeps_order` is set.
pub(super) fn sort_changes(changes: &mut [Change], keeps_order: bool) {
    if changes.is_sorted_by(|left, right| left.new.key() < right.new.key()) {
        return;
    }
    if keeps_order {
        changes.iter_mut().zip(0..).for_each(|(change, number)| change.order_offset = number);
    }
    // The stable sort merges sorted runs in linear time.
    changes.sort_by(|left, right| left.new.key().cmp(right.new.key()));
    if keeps_order {
        let numbers: Vec<_> = changes.iter().map(|change| change.order_offset).collect();
        for (number, position) in numbers.into_iter().zip(0..) {
            changes[number as usize].order_offset = position - number;
        }
    }
    // If the revision changed a key several times, give each of those changes the `old` and `previous` of the first.
    // The last change then shows the net effect of the revision.
    let revision = changes[0].new.revision();
    for at in 1..changes.len() {
        if let [earlier, later] = &mut changes[at - 1..=at]
            && later.previous == revision
        {
            (later.old, later.previous) = (earlier.old.clone(), earlier.previous);
            (earlier.is_superseded, later.is_repeated) = (true, true);
        }
    }
}
