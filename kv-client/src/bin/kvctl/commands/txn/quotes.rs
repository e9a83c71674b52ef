//! Splits a line into words as `etcdctl txn` does. Double-quoted strings use Go's escapes.

use std::str::Chars;

const NOT_CLOSED: &str = "a quote is not closed on this line";

/// Splits an operation into words. Quotes are special only at the start of a word.
pub(super) fn split_words(line: &str) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let (word, after) = if rest.starts_with(['"', '\'']) {
            parse_quoted(rest)?
        } else {
            let (word, after) = rest.split_at(rest.find(is_space).unwrap_or(rest.len()));
            (word.as_bytes().to_vec(), after)
        };
        if !after.is_empty() && !after.starts_with(is_space) {
            return Err(format!("missing space between the closing quote and {after:?}"));
        }
        words.push(word);
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

const fn is_space(character: char) -> bool {
    character.is_ascii_whitespace()
}

/// Parses the quoted string at the start of `text`. Returns its contents and the remaining text.
pub(super) fn parse_quoted(text: &str) -> Result<(Vec<u8>, &str), String> {
    let mut characters = text.chars();
    let Some(quote @ ('"' | '\'' | '`')) = characters.next() else {
        return Err(format!("expected a quoted string, found {text:?}"));
    };
    let mut bytes = Vec::new();
    loop {
        let character = characters.next().ok_or(NOT_CLOSED)?;
        if character == quote {
            return Ok((bytes, characters.as_str()));
        }
        if character == '\\' && quote == '"' {
            let escaped = parse_escape(&mut characters);
            bytes.extend(
                escaped
                    .ok_or(r"invalid escape sequence (expected \\, \n, \xff, \377, \u00e9 or the like)")?,
            );
        } else {
            bytes.extend(character.to_string().bytes());
        }
    }
}

/// Reads the characters after a backslash, and returns the bytes that they stand for.
fn parse_escape(characters: &mut Chars<'_>) -> Option<Vec<u8>> {
    let byte = |code: u32| u8::try_from(code).ok().map(|byte| vec![byte]);
    let text = |code: u32| char::from_u32(code).map(|character| character.to_string().into_bytes());
    if characters.as_str().starts_with(|first: char| first.is_digit(8)) {
        return byte(parse_digits(characters, 3, 8)?);
    }
    match characters.next()? {
        'a' => byte(0x07),
        'b' => byte(0x08),
        't' => byte(0x09),
        'n' => byte(0x0a),
        'v' => byte(0x0b),
        'f' => byte(0x0c),
        'r' => byte(0x0d),
        same @ ('\\' | '"') => byte(u32::from(same)),
        'x' => byte(parse_digits(characters, 2, 16)?),
        'u' => text(parse_digits(characters, 4, 16)?),
        'U' => text(parse_digits(characters, 8, 16)?),
        _ => None,
    }
}

fn parse_digits(characters: &mut Chars<'_>, count: usize, radix: u32) -> Option<u32> {
    let mut number = 0;
    for _ in 0..count {
        number = number * radix + characters.next()?.to_digit(radix)?;
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_double_quotes_have_escapes() {
        let expected: [&[u8]; 4] = [b"\x07\n\xff\xff\xc3\xa9\"", br"a \n", br"b\n'", b""];
        assert_eq!(split_words(r#""\a\n\xff\377\u00e9\"" 'a \n'  b\n' """#).unwrap(), expected);
        for invalid in [r#""\q""#, r#""\400""#, r#""\x1""#, r#""\ud800""#, r#""\Uffffffff""#, r#""a"b"#, "'a"]
        {
            split_words(invalid).unwrap_err();
        }
    }
}
