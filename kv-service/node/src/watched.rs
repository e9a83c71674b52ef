//! Changes a value that tasks watch.

use tokio::sync::watch;

/// Applies `change`, and wakes the receivers only if the value is different afterwards.
pub fn update<T: Copy + PartialEq>(sender: &watch::Sender<T>, change: impl FnOnce(&mut T)) {
    sender.send_if_modified(|value| {
        let before = *value;
        change(value);
        *value != before
    });
}
