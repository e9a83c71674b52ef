//! Reads etcd's config file. Its keys are the names of the flags, except in a few sections.

mod tree;

use std::collections::BTreeMap;
use std::path::Path;

use kv_client::internal::input::text::decode;
use raft_net::internal::{read_small_file, shown_path};

use self::tree::Value;
use super::flag_values::FlagValues;
use super::syntax::Kind;
use super::table::{self, Flag};

const CLIENT_TLS_SECTION: &str = "client-transport-security";
const PEER_TLS_SECTION: &str = "peer-transport-security";
const SECTIONS: [&str; 4] = [CLIENT_TLS_SECTION, PEER_TLS_SECTION, "socket-options", "discovery-config"];

pub(super) fn read(path: &Path) -> Result<FlagValues, String> {
    let file = shown_path(path).display().to_string();
    let text = read_small_file(path).and_then(|bytes| Ok(decode(&bytes)?));
    let text =
        text.map_err(|error| format!("{file}: cannot read the config file: {error}; check --config-file"))?;
    parse(&file, &text)
}

pub(super) fn parse(file: &str, text: &str) -> Result<FlagValues, String> {
    let document = tree::parse(text).map_err(|error| format!("{file}: {error}"))?;
    let mut values = FlagValues::default();
    values.is_file = true;
    // Apply sections last. etcd reads TLS settings only from sections, so top-level keys must not override them.
    for (section, keys) in add_section(&mut values, file, "", &document)? {
        add_section(&mut values, file, &section, keys)?;
    }
    Ok(values)
}

/// Adds a section's keys to `values` and returns its subsections. `section` is empty for the top level.
fn add_section<'a>(
    values: &mut FlagValues,
    file: &str,
    section: &str,
    keys: &'a Value,
) -> Result<Vec<(String, &'a Value)>, String> {
    let mut sections = Vec::new();
    let keys = match keys {
        Value::Section(keys) => keys,
        Value::Null => return Ok(sections),
        _ => {
            let part = if section.is_empty() { "the file" } else { section };
            return Err(format!(
                "{file}: {part} is not a YAML mapping (expected lines of the form NAME: VALUE)"
            ));
        }
    };
    let named = keys.iter().map(|(key, value)| (flag_text(key, Kind::Text).unwrap_or_default(), value));
    let (merges, explicit): (Vec<_>, Vec<_>) = named.partition(|(key, _)| key == "<<");
    // Explicit keys override YAML merge keys (`<<`), and earlier items in a merge list override later ones.
    for (_, merged) in merges {
        let items = if let Value::List(items) = merged { &items[..] } else { std::slice::from_ref(merged) };
        for keys in items.iter().rev() {
            sections.extend(add_section(values, file, section, keys)?);
        }
    }
    // As in etcd, the last duplicate key wins, even if its value is a section.
    let explicit: BTreeMap<_, _> = explicit.into_iter().collect();
    for (key, value) in explicit.into_iter().filter(|(_, value)| !matches!(value, Value::Null)) {
        let key = key.to_ascii_lowercase();
        let origin = format!("{file}: {section}{}{key}", if section.is_empty() { "" } else { "." });
        if section.is_empty() && SECTIONS.contains(&&*key) {
            sections.push((key, value));
        } else if let Some(flag) = flag_for_key(section, &key) {
            let text = flag_text(value, flag.kind)
                .ok_or_else(|| format!("{origin} is a section (expected a value)"))?;
            values.set(flag, &text, origin)?;
        } else if !flag_text(value, Kind::Text).is_some_and(|text| values.add_backup_setting(&key, &text)) {
            values.warnings.push(format!("ignoring {origin}: etcd has no such setting"));
        }
    }
    Ok(sections)
}

fn flag_for_key(section: &str, key: &str) -> Option<Flag> {
    table::find(&match (section, key) {
        (CLIENT_TLS_SECTION, "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        (CLIENT_TLS_SECTION, "crl-file") => format!("client-{key}"),
        (PEER_TLS_SECTION, "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        (PEER_TLS_SECTION, _) => format!("peer-{}", key.trim_start_matches("peer-")),
        ("socket-options", _) => format!("socket-{key}"),
        ("discovery-config", _) => format!("discovery-{key}"),
        // etcd ignores this key at the top level, so honouring it would disable a check that etcd performs.
        ("", "peer-skip-client-san-verification") => return None,
        _ => key.replace("catch-up", "catchup"),
    })
}

/// Returns a value as it would be on the command line.
fn flag_text(value: &Value, kind: Kind) -> Option<String> {
    match value {
        Value::Scalar { text, is_plain } => Some(scalar(text, *is_plain, kind)),
        Value::List(items) => {
            Some(items.iter().map(|item| flag_text(item, kind)).collect::<Option<Vec<_>>>()?.join(","))
        }
        Value::Null | Value::Section(_) => None,
    }
}

fn scalar(text: &str, is_plain: bool, kind: Kind) -> String {
    let number = text.parse::<f64>().ok().filter(|_| is_plain);
    match (kind, number) {
        // etcd uses YAML 1.1, which also accepts these spellings of booleans.
        (Kind::Switch, _) => match &*text.to_ascii_lowercase() {
            "y" | "yes" | "on" => true.to_string(),
            "n" | "no" | "off" => false.to_string(),
            _ => text.to_owned(),
        },
        (Kind::Time, Some(nanoseconds)) => format!("{nanoseconds}ns"),
        // Helm writes large numbers with an exponent.
        (Kind::Number | Kind::Signed, Some(number)) if text.contains(['.', 'e', 'E']) => number.to_string(),
        _ => text.to_owned(),
    }
}
