//! Escapes user-supplied text in the output of `kvctl` and `kvd`, so that terminals and shells do not interpret it.

use std::borrow::Cow;
use std::fmt::Write;

/// Whether a character is a control character, line separator, bidirectional control or zero-width space.
const fn is_special(character: char) -> bool {
    matches!(
        character,
        '\0'..='\x1f'
            | '\x7f'..='\u{9f}'
            | '\u{61c}'
            | '\u{200b}'
            | '\u{200e}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}'
            | '\u{feff}'
    )
}

fn replace_special(text: &str, escape: impl Fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(is_special) {
        return text.into();
    }
    let mut escaped = String::new();
    for character in text.chars() {
        match is_special(character) {
            true => escaped.push_str(&escape(character)),
            false => escaped.push(character),
        }
    }
    escaped.into()
}

/// Escapes control characters, as in `\n` and `\u{1b}`. Quotes and backslashes are left alone, so this is safe to apply
/// to a message that is already partly escaped.
#[must_use]
pub fn printable(text: &str) -> Cow<'_, str> {
    replace_special(text, |character| character.escape_debug().to_string())
}

/// Like [`printable`], and also escapes bytes that are not UTF-8, as in `\xff`.
#[must_use]
pub fn printable_bytes(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks.map(|chunk| format!("{}{}", printable(chunk.valid()), chunk.invalid().escape_ascii())).collect()
}

/// Escapes the control characters that JSON allows in strings, without changing the decoded value.
#[must_use]
pub fn printable_json(line: &str) -> Cow<'_, str> {
    replace_special(line, |character| format!("\\u{:04x}", u32::from(character)))
}

/// Whether a character is safe to use unquoted in a shell.
#[must_use]
pub fn is_plain_in_shell(character: char) -> bool {
    !character.is_ascii() || character.is_ascii_alphanumeric() || "%+,-./:=@_".contains(character)
}

/// Quotes `text` as a single shell word on one line. Uses `$'…'`, which some old shells do not support, only if `text`
/// contains control characters.
#[must_use]
pub fn shell_word(text: &str) -> String {
    if text.contains(is_special) {
        let mut word = "$'".to_owned();
        for character in text.chars() {
            if is_special(character) || matches!(character, '\'' | '\\') {
                for byte in character.to_string().bytes() {
                    write!(word, "\\{byte:03o}").expect("writing to a String cannot fail");
                }
            } else {
                word.push(character);
            }
        }
        return word + "'";
    }
    match !text.is_empty() && text.chars().all(is_plain_in_shell) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Like [`shell_word`], for any bytes.
#[must_use]
pub fn shell_bytes(bytes: &[u8]) -> String {
    if let Ok(text) = str::from_utf8(bytes) {
        return shell_word(text);
    }
    let escape = |byte: &u8| match char::from(*byte) {
        plain if plain.is_ascii() && is_plain_in_shell(plain) => plain.to_string(),
        _ => format!("\\{byte:03o}"),
    };
    format!("$'{}'", bytes.iter().map(escape).collect::<String>())
}

/// Formats an option with its value for a shell command. The value can start with a hyphen.
#[must_use]
pub fn shell_option(option: &str, value: &str) -> String {
    format!("{option}{}{}", if value.starts_with('-') { '=' } else { ' ' }, shell_word(value))
}

/// Formats an operand and the options of a shell command. An operand that starts with a hyphen comes last,
/// after `--`. Each option in `options` must be preceded by a space.
#[must_use]
pub fn shell_operand(operand: &str, options: &str) -> String {
    match operand.starts_with('-') {
        true => format!("{options} -- {}", shell_word(operand)).trim_start().to_owned(),
        false => format!("{}{options}", shell_word(operand)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        let escaped = r"a\u{1b}[31m\n\r\0\u{9b}\u{202e}\u{2028}\u{feff}";
        assert_eq!(printable("a\x1b[31m\n\r\0\u{9b}\u{202e}\u{2028}\u{feff}"), escaped);
        for text in [escaped, "naïve 'a' \"b\" 日本 हिन्दी 👩\u{200d}💻"] {
            assert_eq!(printable(text), text);
        }
        assert_eq!(printable_bytes(b"\xc3\xa9\xff\n"), r"é\xff\n");
        assert_eq!(printable_json("\"a\u{202e}\x7f\""), r#""a\u202e\u007f""#);
    }

    #[test]
    fn a_quoted_text_is_one_word_on_one_line() {
        for (text, word) in [
            ("n1.example:7101", "n1.example:7101"),
            ("", "''"),
            ("[::1]:7101", "'[::1]:7101'"),
            ("a b;$c'd", r"'a b;$c'\''d'"),
            ("a\n1'\\\u{202e}", r"$'a\0121\047\134\342\200\256'"),
        ] {
            assert_eq!(shell_word(text), word);
        }
    }

    #[test]
    fn leading_hyphen_is_not_mistaken_for_an_option() {
        assert_eq!(shell_option("--name", "a"), "--name a");
        assert_eq!(shell_option("--name", "-a b"), "--name='-a b'");
        assert_eq!(shell_operand("a", " --learner"), "a --learner");
        assert_eq!(shell_operand("-a", " --learner"), "--learner -- -a");
        assert_eq!(shell_operand("-a", ""), "-- -a");
    }
}
