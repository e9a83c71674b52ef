//! Splits text into commands and words, with shell-style quoting, escapes and comments.

use std::ffi::OsString;
use std::mem::{replace, take};
use std::os::unix::ffi::OsStringExt;

use kv_client::internal::escape::is_plain_in_shell;

/// A tokenizer that takes text one byte at a time, and returns the words of each complete command.
#[derive(Debug, Default)]
pub(crate) struct Splitter {
    /// The complete words of the current command.
    words: Vec<OsString>,
    /// The current word, or `None` between two words.
    word: Option<Vec<u8>>,
    state: State,
    /// Whether the last byte was a backslash that changes the meaning of the next byte.
    is_escaped: bool,
    /// Whether the last byte was an unquoted `$`.
    follows_dollar: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Unquoted,
    SingleQuotes,
    /// Inside `$'…'`. `start` is the offset of the quoted text in the current word.
    DollarQuotes {
        start: usize,
    },
    DoubleQuotes,
    Comment,
}

impl Splitter {
    /// Consumes one byte, and returns the command's words if the byte completes a non-empty command. A command ends at a
    /// newline that is neither quoted nor escaped.
    pub(crate) fn push(&mut self, byte: u8) -> Option<Vec<OsString>> {
        if take(&mut self.is_escaped) {
            self.push_escaped(byte);
            return None;
        }
        let follows_dollar = replace(&mut self.follows_dollar, self.state == State::Unquoted && byte == b'$');
        match (self.state, byte) {
            (State::Unquoted | State::Comment, b'\n') => {
                self.state = State::Unquoted;
                self.end_word();
                return Some(take(&mut self.words)).filter(|words| !words.is_empty());
            }
            (State::Comment, _) => {}
            (State::Unquoted, b'#') if self.word.is_none() => self.state = State::Comment,
            (State::Unquoted, byte) if byte.is_ascii_whitespace() => self.end_word(),
            (State::Unquoted, b'\'') if follows_dollar => {
                self.state = State::DollarQuotes { start: self.word.as_ref().map_or(0, Vec::len) };
            }
            (State::DollarQuotes { start }, b'\'') => self.end_dollar_quotes(start),
            (State::Unquoted, b'\'') => self.begin_quotes(State::SingleQuotes),
            (State::Unquoted, b'"') => self.begin_quotes(State::DoubleQuotes),
            (State::SingleQuotes, b'\'') | (State::DoubleQuotes, b'"') => self.state = State::Unquoted,
            (State::Unquoted | State::DoubleQuotes, b'\\') => self.is_escaped = true,
            (_, byte) => self.word.get_or_insert_default().push(byte),
        }
        None
    }

    /// Handles the byte after a backslash. A backslash before a newline joins the two lines. In double
    /// quotes, a backslash is literal unless it precedes `"`, `$`, a backtick or another backslash.
    fn push_escaped(&mut self, byte: u8) {
        if byte == b'\n' {
            return;
        }
        let word = self.word.get_or_insert_default();
        if self.state == State::DoubleQuotes && !b"\"\\$`".contains(&byte) {
            word.push(b'\\');
        }
        word.push(byte);
    }

    fn begin_quotes(&mut self, quotes: State) {
        self.state = quotes;
        self.word.get_or_insert_default();
    }

    /// Decodes the octal escapes that `kvctl` prints for binary keys. Any other `$'…'` is kept literal, for compatibility
    /// with existing scripts.
    fn end_dollar_quotes(&mut self, start: usize) {
        self.state = State::Unquoted;
        let word = self.word.get_or_insert_default();
        if let Some(decoded) = decode_octal(&word[start..]) {
            word.truncate(start - "$".len());
            word.extend(decoded);
        }
    }

    fn end_word(&mut self) {
        self.words.extend(self.word.take().map(OsString::from_vec));
    }

    /// Whether the input so far ends in the middle of a command.
    pub(crate) const fn is_in_command(&self) -> bool {
        !self.words.is_empty() || self.is_in_word()
    }

    const fn is_in_word(&self) -> bool {
        self.word.is_some() || self.is_escaped
    }
}

/// Decodes octal escapes such as `\377`. Returns `None` if `text` contains no escapes, or contains one that is not
/// octal.
fn decode_octal(text: &[u8]) -> Option<Vec<u8>> {
    let mut parts = text.split(|byte| *byte == b'\\');
    let mut decoded = parts.next()?.to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(3)?;
        decoded.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
        decoded.extend(rest);
    }
    (decoded.len() < text.len()).then_some(decoded)
}

/// Splits text into commands. Returns `None` if the last command is not complete.
pub(crate) fn commands(text: &str) -> Option<Vec<Vec<OsString>>> {
    let mut splitter = Splitter::default();
    let commands = text.bytes().chain(*b"\n").filter_map(|byte| splitter.push(byte)).collect();
    (!splitter.is_in_command()).then_some(commands)
}

/// A command whose last word the user is still typing.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PartialCommand {
    /// The complete words.
    pub(crate) words: Vec<OsString>,
    /// The typed part of the last word. This text is empty if the cursor is between two words.
    pub(crate) last: String,
    /// The byte offset at which the last word starts in the text.
    pub(crate) start: usize,
}

impl PartialCommand {
    /// Tokenizes the last command in `text`.
    pub(crate) fn parse(text: &str) -> Self {
        let (mut splitter, mut start) = (Splitter::default(), 0);
        for (at, byte) in text.bytes().enumerate() {
            splitter.push(byte);
            if !splitter.is_in_word() {
                start = at + 1;
            }
        }
        let last = splitter.word.take().unwrap_or_default();
        Self { words: splitter.words, last: String::from_utf8_lossy(&last).into_owned(), start }
    }
}

/// Escapes `text` so that the shell reads it as one word.
pub(crate) fn escaped(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if !is_plain_in_shell(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_backslashes_work_as_in_a_shell() {
        for (text, words) in [
            ("put  a\tb ", &["put", "a", "b"][..]),
            (r#"'a b' "c \" d"\ e '' x'y'"z""#, &["a b", "c \" d e", "", "xyz"]),
            (r#"'\n' "\n \\ \$ \`" \n \'"#, &["\\n", "\\n \\ $ `", "n", "'"]),
            ("put 'two\nlines' on\\\ne", &["put", "two\nlines", "one"]),
            (r"a=$'b\012\047' $'5' $'\n' \$'\012'", &["a=b\n'", "$5", r"$\n", r"$\012"]),
            ("naïve é\\é", &["naïve", "éé"]),
        ] {
            assert_eq!(commands(text).unwrap(), [words], "{text}");
        }
        for incomplete in ["put 'a", "put \"a'", "put \"a\\\"", "put a \\", "put a\\"] {
            assert_eq!(commands(incomplete), None, "{incomplete}");
        }
    }

    #[test]
    fn splits_lines_into_commands_and_skips_comments() {
        let script = "# first\n\nget a # it's a comment\r\n  get b#c '#' \\#\n";
        assert_eq!(commands(script).unwrap(), [&["get", "a"][..], &["get", "b#c", "#", "#"]]);
    }

    #[test]
    fn a_partial_word_starts_at_its_quote_or_backslash() {
        for (text, words, last, start) in [
            ("", &[][..], "", 0),
            ("ge", &[], "ge", 0),
            ("get ", &["get"], "", 4),
            ("get 'a b", &["get"], "a b", 4),
            ("get \\ a", &["get"], " a", 4),
            ("get a\nput x", &["put"], "x", 10),
        ] {
            let words = words.iter().map(OsString::from).collect();
            assert_eq!(
                PartialCommand::parse(text),
                PartialCommand { words, last: last.to_owned(), start },
                "{text}"
            );
        }
    }

    #[test]
    fn an_escaped_text_is_one_word() {
        for text in ["a/b-c", "a b", "#a", "it's \"$5\" \\ é", "*;&|<>(){}~!?[]^`"] {
            assert_eq!(commands(&escaped(text)).unwrap(), [[text]], "{text}");
        }
    }
}
