//! The tests that run only with `--slow`, as listed in `xtask/slow-tests.txt`.

use anyhow::{Result, ensure};

const LIST: &str = include_str!("../../../slow-tests.txt");

fn entries() -> impl Iterator<Item = &'static str> {
    LIST.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn matches(entry: &str, title: &str) -> bool {
    if entry.ends_with("::") { title.starts_with(entry) } else { title == entry }
}

/// Whether a test is listed as slow. `title` is the crate name followed by the test name.
pub(super) fn is_slow(title: &str) -> bool {
    entries().any(|entry| matches(entry, title))
}

/// Checks that every entry of the list matches a test. Otherwise, a renamed slow test would silently start running
/// without `--slow`.
pub(super) fn check_list(titles: &[String]) -> Result<()> {
    let stale: Vec<_> = entries().filter(|entry| !titles.iter().any(|title| matches(entry, title))).collect();
    ensure!(
        stale.is_empty(),
        "these lines of xtask/slow-tests.txt match no test; update them:\n{}",
        stale.join("\n")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_names_one_test_or_a_module() {
        assert!(matches("raft-log crash::", "raft-log crash::torn"));
        assert!(matches("raft-log crash::torn", "raft-log crash::torn"));
        assert!(!matches("raft-log crash::torn", "raft-log crash::torn_twice"));
    }

    #[test]
    fn an_entry_without_a_test_is_reported() {
        let mut titles: Vec<_> = entries().map(str::to_owned).collect();
        check_list(&titles).unwrap();
        let renamed = titles.pop().unwrap();
        assert!(check_list(&titles).unwrap_err().to_string().ends_with(&renamed));
    }
}
