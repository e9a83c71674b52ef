//! Reads the values of a listing. Summarises the versions of a Kubernetes object, which all begin with the same bytes.

use std::collections::HashSet;

use kv_client::internal::browsing::{Revision, VALUE_PATH, Version};
use kv_client::internal::undo::kubernetes::{Metadata, is_object};

use crate::browsing::{Reader, encode_key};

const MAX_NEW_CHARS: usize = 40;

/// Returns `None` unless the revision wrote exactly one Kubernetes object, which is still in the history.
/// `earlier` holds the older rows, newest first.
pub(super) async fn summary(
    reader: &mut Reader<'_>,
    entry: &Revision,
    earlier: &[Revision],
) -> Option<String> {
    let [only] = &entry.first[..] else { return None };
    let key = &only.key.0;
    let start = &only.value.as_ref()?.start.0;
    if !(start.starts_with(b"k8s") || (key.starts_with(b"/") && start.starts_with(b"{"))) {
        return None;
    }
    let value = read(reader, key, entry.revision.0).await.filter(|value| is_object(key, value))?;
    let mut parts = vec![format!("crc {:08x}", crc32fast::hash(&value))];
    let Some(metadata) = Metadata::of(&value) else { return parts.pop() };
    if metadata.generation != 0 {
        parts.push(format!("generation {}", metadata.generation));
    }
    let is_secret =
        words(key).any(|word| word.contains("/secrets/")) || words(&value).any(|word| word == "Secret");
    let previous = earlier.iter().find(|other| other.first.iter().any(|change| change.key.0 == *key));
    if metadata.is_terminating() {
        parts.push("terminating".to_owned());
    } else if !is_secret
        && let Some(previous) = previous
        && let Some(previous) = read(reader, key, previous.revision.0).await
    {
        let mut known: HashSet<_> = words(&previous).collect();
        let new = Vec::from_iter(words(&value).filter(|word| known.insert(*word))).join(" ");
        if !new.is_empty() {
            // The end of an image's name has its tag.
            let cut = new.len().saturating_sub(MAX_NEW_CHARS);
            parts.push(format!("new: {}{}", if cut > 0 { "…" } else { "" }, &new[cut..]));
        }
    }
    Some(parts.join(", "))
}

/// Returns `None` unless the revision wrote exactly one value, which is still in the history.
pub(super) async fn whole_value(reader: &mut Reader<'_>, entry: &Revision) -> Option<Vec<u8>> {
    let [only] = &entry.first[..] else { return None };
    let preview = only.value.as_ref()?;
    if preview.bytes == preview.start.0.len() as u64 {
        return Some(preview.start.0.clone());
    }
    read(reader, &only.key.0, entry.revision.0).await
}

async fn read(reader: &mut Reader<'_>, key: &[u8], revision: u64) -> Option<Vec<u8>> {
    let query = format!("key={}&revision={revision}", encode_key(key));
    Some(reader.page::<Version>(VALUE_PATH, &query).await.ok()?.contents.value.0)
}

/// The runs of ASCII text, such as names and images, in JSON or protobuf. Shorter runs are mostly field tags.
fn words(value: &[u8]) -> impl Iterator<Item = &str> {
    let runs = value.split(|byte| !byte.is_ascii_alphanumeric() && !b"-._/:@".contains(byte));
    runs.filter(|run| run.len() > 3).filter_map(|run| str::from_utf8(run).ok())
}
