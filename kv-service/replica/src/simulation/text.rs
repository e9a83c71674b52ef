//! Formats and normalises the `Debug` output of commands, replies and states for failure reports.
//!
//! This text never decides whether a run fails. It only helps to diagnose a difference between the old and new program.

use std::any::type_name;
use std::fmt::Debug;

const MAX_DISPLAY_CHARS: usize = 600;

pub(super) fn truncated_debug(value: &impl Debug) -> String {
    let text = format!("{value:?}");
    match text.char_indices().nth(MAX_DISPLAY_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Formats two values of one type. Long ones are shown around their first difference.
pub(super) fn contrast<T: Debug>(one: &T, other: &T) -> [String; 2] {
    if is_short(one) && is_short(other) {
        return [one, other].map(truncated_debug);
    }
    let texts = [one, other].map(sorted);
    let common = texts[0].chars().zip(texts[1].chars()).take_while(|(one, other)| one == other).count();
    let start = common.saturating_sub(MAX_DISPLAY_CHARS / 2);
    texts.map(|text| {
        let rest: String = text.chars().skip(start).collect();
        let lead = if start > 0 { "…" } else { "" };
        format!("{lead}{}", truncated_debug(&format_args!("{rest}")))
    })
}

pub(super) fn is_short(value: &impl Debug) -> bool {
    format!("{value:?}").chars().count() <= MAX_DISPLAY_CHARS
}

/// The name of the variant or struct. It is empty for a tuple.
pub(super) fn name(value: &impl Debug) -> String {
    format!("{value:?}").chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect()
}

/// Returns the `Debug` output with the type name removed, and fields, maps and sets sorted. Lists and tuples keep order.
pub(super) fn sorted<T: Debug>(value: &T) -> String {
    let text = format!("{value:#?}");
    let short_type_name = type_name::<T>().split('<').next().and_then(|path| path.rsplit("::").next());
    let text =
        short_type_name.and_then(|short_type_name| text.strip_prefix(short_type_name)).unwrap_or(&text);
    // `open` is a stack with one element per unclosed bracket: its opening line and the preceding sibling items.
    let (mut open, mut items) = (Vec::<(String, Vec<String>)>::new(), Vec::new());
    for line in text.lines().map(str::trim) {
        let mut item = line.to_owned();
        if line.starts_with(['}', ']', ')'])
            && let Some((head, outer)) = open.pop()
        {
            if line.starts_with('}') {
                items.sort_unstable();
            }
            item = head + &std::mem::replace(&mut items, outer).concat() + line;
        }
        if line.ends_with(['{', '[', '(']) {
            open.push((item, std::mem::take(&mut items)));
        } else {
            items.push(item);
        }
    }
    items.concat()
}
