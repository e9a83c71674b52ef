use std::cell::RefCell;
use std::io;
use std::sync::Once;

thread_local! {
    static TEXT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Log lines of this test's thread, at level `info` and above.
pub(crate) struct Traces(());

impl Traces {
    /// Starts a new recording.
    pub(crate) fn record() -> Self {
        // One subscriber serves the whole process and separates the lines by thread. With a subscriber for
        // each test, two tests that start at the same time could affect each other.
        static SUBSCRIBER: Once = Once::new();
        SUBSCRIBER.call_once(|| {
            tracing_subscriber::fmt().with_ansi(false).with_writer(|| ThreadLocalWriter).init()
        });
        TEXT.with_borrow_mut(Vec::clear);
        Self(())
    }

    /// Lines that contain all of `parts`.
    pub(crate) fn lines_with(&self, parts: &[&str]) -> Vec<String> {
        let text = TEXT.with_borrow(|text| String::from_utf8(text.clone())).unwrap();
        let is_match = |line: &&str| parts.iter().all(|part| line.contains(part));
        text.lines().filter(is_match).map(str::to_owned).collect()
    }

    #[track_caller]
    pub(crate) fn assert_once(&self, parts: &[&str]) {
        let lines = self.lines_with(parts);
        assert_eq!(lines.len(), 1, "lines with {parts:?}: {lines:#?} among {:#?}", self.lines_with(&[]));
    }
}

struct ThreadLocalWriter;

impl io::Write for ThreadLocalWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        TEXT.with_borrow_mut(|text| text.extend_from_slice(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
