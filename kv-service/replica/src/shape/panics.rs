//! Probing a `Deserialize` with sample values can panic. This module hides those panics from the application's panic
//! hook, which might report a crash or exit.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

thread_local! {
    static IS_PROBING: Cell<bool> = const { Cell::new(false) };
}

/// Runs a probe and ignores its panic. All other panics go to the hook that was installed before the first probe.
pub(super) fn suppress(probe: impl FnOnce()) {
    static WRAP_HOOK: Once = Once::new();
    // Leave the hook alone if panics abort (the message must be shown) or during a panic (`set_hook` would fail).
    if cfg!(panic = "unwind") && !std::thread::panicking() {
        WRAP_HOOK.call_once(|| {
            let hook = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                if !IS_PROBING.get() {
                    hook(info);
                }
            }));
        });
    }
    IS_PROBING.set(true);
    drop(panic::catch_unwind(AssertUnwindSafe(probe)));
    IS_PROBING.set(false);
}
