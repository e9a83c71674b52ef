//! Keeps a password that somebody has written into an address out of error messages.

use std::borrow::Cow;

/// Hides the `USER:PASSWORD` in an address or a URL, as in `https://…@host:2379`.
#[must_use]
pub fn without_login(address: &str) -> Cow<'_, str> {
    let start = address.find("://").map_or(0, |position| position + "://".len());
    let (scheme, rest) = address.split_at(start);
    match rest.rsplit_once('@') {
        Some((login, host)) if login.contains(':') => format!("{scheme}…@{host}").into(),
        _ => address.into(),
    }
}
