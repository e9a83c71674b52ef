//! Extracts the keys of a request, for `kvctl top` and the slow request log.

use kv_client::command::{Keys, Operation, Properties, Transaction};
use kv_client::internal::escape::printable_bytes;

use super::prefix::Prefix;
use crate::limits::top::MAX_PREFIX_BYTES;

/// A request's main key or range, taken from its first write, or else its first read. Never includes values.
#[derive(Clone, Copy, Debug)]
pub(in crate::service) struct RequestKeys {
    pub(super) start: Prefix,
    /// `None` for a single key.
    end: Option<Prefix>,
    /// The number of operations that write.
    pub(super) writes: u32,
    /// The length of the key and the value of the first write.
    pub(super) bytes: u32,
}

impl RequestKeys {
    pub(in crate::service) fn from_keys(keys: Keys<'_>) -> Self {
        let end = if let Keys::Range(range) = keys { Some(Prefix::new(range.end)) } else { None };
        Self { start: Prefix::new(start_key(keys)), end, writes: 0, bytes: 0 }
    }

    pub(in crate::service) fn from_transaction(transaction: &Transaction<'_>) -> Option<Self> {
        let mut first = None;
        for_each_write(transaction, &mut |keys, bytes| {
            first.get_or_insert_with(|| Self { bytes, ..Self::from_keys(keys) }).writes += 1;
        });
        let read = || transaction.then.iter().chain(&transaction.or_else).find_map(Operation::properties);
        let compared = || transaction.compare.first().map(|comparison| comparison.keys);
        first.or_else(|| read().map(|read| read.keys).or_else(compared).map(Self::from_keys))
    }

    /// The key or the range, as text for the log.
    pub(super) fn text(&self) -> String {
        let quoted = |key: &Prefix| {
            let ellipsis = if key.bytes().len() == MAX_PREFIX_BYTES { "…" } else { "" };
            format!("{}{ellipsis}", quoted(key.bytes()))
        };
        match &self.end {
            Some(end) => format!("{}..{}", quoted(&self.start), quoted(end)),
            None => quoted(&self.start),
        }
    }
}

/// Quotes a key or a name, so that it cannot inject fields into a log line.
pub(super) fn quoted(text: &[u8]) -> String {
    format!("\"{}\"", escaped(text).replace('"', "\\\""))
}

/// Escapes a key unambiguously: different keys never produce the same text.
pub(super) fn escaped(key: &[u8]) -> String {
    let parts: Vec<_> = key.split(|byte| *byte == b'\\').map(printable_bytes).collect();
    parts.join("\\\\")
}

pub(super) const fn start_key(keys: Keys<'_>) -> &[u8] {
    match keys {
        Keys::One(key) => key,
        Keys::Range(range) => range.start,
    }
}

/// Calls `visit` with each write's keys and size, and returns whether there were any writes. Which branch will run is not
/// known yet, so only the first branch that contains writes is visited.
pub(super) fn for_each_write(transaction: &Transaction<'_>, visit: &mut dyn FnMut(Keys<'_>, u32)) -> bool {
    [&transaction.then, &transaction.or_else].into_iter().any(|branch| {
        let mut has_write = false;
        for operation in branch {
            if let Operation::Transaction(nested) = operation {
                has_write |= for_each_write(nested, visit);
            } else if let Some(Properties { keys, value, writes: true, .. }) = operation.properties() {
                visit(keys, u32::try_from(start_key(keys).len() + value.len()).unwrap_or(u32::MAX));
                has_write = true;
            }
        }
        has_write
    })
}

#[cfg(test)]
mod tests {
    use kv_client::command::KeyRange;

    use super::*;

    #[test]
    fn only_the_writes_of_one_branch_count() {
        let nested = Operation::Transaction(Transaction::of(Operation::put(b"b", b"")));
        let both =
            Transaction::of(Operation::put(b"a", b"123")).then(nested).or_else(Operation::put(b"c", b""));
        let touched = RequestKeys::from_transaction(&both).unwrap();
        assert_eq!((touched.text(), touched.writes, touched.bytes), ("\"a\"".to_owned(), 2, 4));
        let second = Transaction::default().or_else(Operation::put(b"c", b""));
        assert_eq!(RequestKeys::from_transaction(&second).unwrap().text(), "\"c\"");
    }

    #[test]
    fn range_text_is_escaped_and_truncated() {
        let range = RequestKeys::from_keys(Keys::Range(KeyRange { start: b"\"\\\n\xff", end: &[b'z'; 999] }));
        assert_eq!(range.text(), format!(r#""\"\\\n\xff".."{}"…"#, "z".repeat(MAX_PREFIX_BYTES)));
    }
}
