//! Filters repeated log messages, so that a peer that reconnects every second is reported once.

use std::collections::BTreeMap;

/// Maximum number of subjects (node ids or hosts) whose last message is stored. At the limit, the filter
/// forgets all subjects, so a message may be logged twice.
const MAX_SUBJECTS: usize = 256;

/// The last message about each subject.
#[derive(Debug, Default)]
pub(crate) struct LogOnce {
    last: BTreeMap<String, String>,
}

impl LogOnce {
    /// Returns whether `message` differs from the last message about `subject`, and stores `message`.
    pub(crate) fn is_new(&mut self, subject: &str, message: String) -> bool {
        if self.last.get(subject) == Some(&message) {
            return false;
        }
        if self.last.len() >= MAX_SUBJECTS {
            self.last.clear();
        }
        self.last.insert(subject.to_owned(), message);
        true
    }

    /// Forgets `subject`, so that the next message about it is logged.
    pub(crate) fn forget(&mut self, subject: &str) {
        self.last.remove(subject);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_message_is_new_only_after_another_message_or_a_reset() {
        let mut log = LogOnce::default();
        assert!(log.is_new("n1", "refused".into()));
        assert!(!log.is_new("n1", "refused".into()));
        assert!(log.is_new("n2", "refused".into()));
        assert!(log.is_new("n1", "unreachable".into()));
        assert!(log.is_new("n1", "refused".into()));
        log.forget("n1");
        assert!(log.is_new("n1", "refused".into()));
    }

    #[test]
    fn the_number_of_remembered_subjects_is_bounded() {
        let mut log = LogOnce::default();
        for subject in 0..10 * MAX_SUBJECTS {
            log.is_new(&subject.to_string(), "garbage".into());
        }
        assert!(log.last.len() <= MAX_SUBJECTS);
    }
}
