//! Removes the keys that `object_store` cannot represent from an S3 listing. S3 accepts any string as a key, whereas
//! `object_store` fails the whole listing if a key has an empty segment, a `.` or `..` segment, or a control character.
//! No backup object has such a key.

use object_store::path::Path;

pub(super) fn without_foreign_keys(xml: &str) -> String {
    retain_valid(&retain_valid(xml, "Contents", "Key"), "CommonPrefixes", "Prefix")
}

/// Drops each `element` whose `field` is not a valid path.
fn retain_valid(xml: &str, element: &str, field: &str) -> String {
    let mut kept = String::with_capacity(xml.len());
    for part in xml.split_inclusive(&format!("</{element}>")) {
        let (before, item) = part.split_at(part.find(&format!("<{element}>")).unwrap_or(part.len()));
        let key = item.split_once(&format!("<{field}>")).and_then(|(_, rest)| rest.split('<').next());
        kept.push_str(if key.is_none_or(is_valid) { part } else { before });
    }
    kept
}

/// `key` is still escaped as XML. `Path` would strip a leading slash, and so mistake the key for another.
fn is_valid(key: &str) -> bool {
    let is_control = |reference: &str| {
        let number = reference.split(';').next().unwrap_or_default();
        let code = number.strip_prefix('x').map_or_else(|| number.parse(), |hex| u8::from_str_radix(hex, 16));
        code.is_ok_and(|code| code.is_ascii_control())
    };
    !key.starts_with('/') && Path::parse(key).is_ok() && !key.split("&#").skip(1).any(is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_invalid_keys_and_prefixes_are_dropped() {
        let listing = |keys: &[&str]| {
            let mut xml = "<ListBucketResult><Prefix>a//</Prefix>".to_owned();
            for key in keys {
                xml += &format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>");
                xml += &format!("<CommonPrefixes><Prefix>{key}/</Prefix></CommonPrefixes>");
            }
            xml + "<NextContinuationToken>//</NextContinuationToken></ListBucketResult>"
        };
        let all = ["a//b", "a/b", "/a", "a/../b", "a/./b", "a\tb", "a&#x1;", "a&#13;", "it&#39;s", "a//"];
        assert_eq!(without_foreign_keys(&listing(&all)), listing(&["a/b", "it&#39;s"]));
    }
}
