//! Progress bars, which are hidden if standard error is not a terminal.

use std::sync::Once;

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use kv_client::protocol::Refusal;

/// Creates a progress bar for `total` bytes, or a spinner if the total is unknown.
pub(crate) fn bytes(total: Option<u64>) -> ProgressBar {
    bar(total, "{bytes}", "{total_bytes}")
}

/// Creates a progress bar for `total` keys, or a spinner if the total is unknown.
pub(crate) fn keys(total: Option<u64>) -> ProgressBar {
    bar(total, "{human_pos} keys", "{human_len}")
}

/// Creates a progress bar for the log entries that a new member has received.
pub(crate) fn entries() -> ProgressBar {
    bar(Some(0), "{human_pos}", "{human_len} entries")
}

fn bar(total: Option<u64>, position: &str, length: &str) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total),
            format!("{{wide_bar}} {position} of {length}, {{elapsed}}, {{eta}} left {{msg}}"),
        ),
        None => (ProgressBar::new_spinner(), format!("{{spinner}} {position}, {{elapsed}} {{msg}}")),
    };
    bar.with_style(ProgressStyle::with_template(&template).expect("the template is well-formed"))
}

/// Says once why a command has slowed down, because it may wait far longer than `--timeout`.
pub(crate) fn note_rate_wait(refusal: &Refusal) {
    static NOTED: Once = Once::new();
    let Refusal::RoleTooFast { role, used, limit } = refusal else { return };
    NOTED.call_once(|| {
        say!(
            "note: waiting for the write rate of the role {role:?}, which is {}/s and {} ahead. Its other clients' writes \
             may be refused meanwhile; root has no limit",
            HumanBytes(*limit),
            HumanBytes(*used)
        );
    });
}
