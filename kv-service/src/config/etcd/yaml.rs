//! Reads etcd's settings file. Its keys are the names of the flags, except in a few sections.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use kv_client::input::text::decode;
use yaml_rust2::parser::Parser;
use yaml_rust2::{Event, Yaml, YamlLoader};

use super::given::Given;
use super::syntax::Kind;
use super::table::{self, Flag};

const CLIENTS: &str = "client-transport-security";
const PEERS: &str = "peer-transport-security";
const SECTIONS: [&str; 4] = [CLIENTS, PEERS, "socket-options", "discovery-config"];

/// A real file has about four levels.
const MOST_LEVELS: usize = 32;

/// The memory of the values that all aliases together copy.
const MOST_COPIED_BYTES: usize = 1 << 20;

pub(super) fn read(path: &Path) -> Result<Given, String> {
    let file = path.display().to_string();
    let text = fs::read(path).and_then(|bytes| Ok(decode(&bytes)?));
    let text =
        text.map_err(|error| format!("{file}: cannot read the settings: {error}; correct --config-file"))?;
    parse(&file, &text)
}

pub(super) fn parse(file: &str, text: &str) -> Result<Given, String> {
    check_size(text).map_err(|error| format!("{file}: {error}"))?;
    let documents =
        YamlLoader::load_from_str(text).map_err(|error| format!("{file}: {error} (expected YAML)"))?;
    let mut given = Given::default();
    given.is_file = true;
    // The sections come last. etcd reads TLS settings only there, so no key of the top level may undo them.
    for (section, keys) in add(&mut given, file, "", documents.first().unwrap_or(&Yaml::Null))? {
        add(&mut given, file, &section, keys)?;
    }
    Ok(given)
}

/// Refuses a text that would exhaust the stack or the memory. The loader recurses at each level, and copies the value
/// of each alias.
fn check_size(text: &str) -> Result<(), String> {
    let (mut parser, mut anchors, mut copied) = (Parser::new_from_str(text), BTreeMap::new(), 0);
    // The anchor, the bytes and the levels of each list or section that has not ended. 0 means no anchor.
    let mut open = Vec::new();
    loop {
        let (event, mark) = parser.next_token().map_err(|error| format!("{error} (expected YAML)"))?;
        let (anchor, bytes, levels) = match event {
            Event::StreamEnd => return Ok(()),
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                open.push((anchor, 0, 0));
                (0, 0, 0)
            }
            Event::SequenceEnd | Event::MappingEnd => open.pop().unwrap_or_default(),
            Event::Scalar(text, _, anchor, _) => (anchor, text.len(), 0),
            Event::Alias(anchor) => {
                let (bytes, levels) = anchors.get(&anchor).copied().unwrap_or_default();
                copied += bytes;
                (0, bytes, levels)
            }
            _ => continue,
        };
        let (line, depth) = (mark.line(), open.len() + levels);
        if depth > MOST_LEVELS {
            return Err(format!(
                "line {line} has {depth} levels (expected at most {MOST_LEVELS}): nest fewer values"
            ));
        }
        if copied > MOST_COPIED_BYTES {
            return Err(format!(
                "the aliases through line {line} copy {copied} bytes (expected at most {MOST_COPIED_BYTES}): use \
                 fewer aliases"
            ));
        }
        anchors.insert(anchor, (bytes, levels));
        if let Some((_, all_bytes, most_levels)) = open.last_mut() {
            *all_bytes += size_of::<Yaml>() + bytes;
            *most_levels = (levels + 1).max(*most_levels);
        }
    }
}

/// Adds the keys of a section, and returns the sections in it. The top level has the empty name.
fn add<'a>(
    given: &mut Given,
    file: &str,
    section: &str,
    keys: &'a Yaml,
) -> Result<Vec<(String, &'a Yaml)>, String> {
    let mut sections = Vec::new();
    let keys = match keys {
        Yaml::Hash(keys) => keys,
        Yaml::Null | Yaml::BadValue => return Ok(sections),
        _ => {
            let part = if section.is_empty() { "the file" } else { section };
            return Err(format!("{file}: {part} has no keys (expected lines of the form NAME: VALUE)"));
        }
    };
    // Merged keys have the lowest priority, and an earlier merge has priority over a later one.
    if let Some(merged) = keys.get(&Yaml::String("<<".into())) {
        for keys in merged.as_vec().map_or(std::slice::from_ref(merged), Vec::as_slice).iter().rev() {
            sections.extend(add(given, file, section, keys)?);
        }
    }
    for (key, value) in keys.iter().filter(|(key, value)| !value.is_null() && key.as_str() != Some("<<")) {
        let key = text(key, Kind::Text).unwrap_or_default().to_ascii_lowercase();
        let origin = format!("{file}: {section}{}{key}", if section.is_empty() { "" } else { "." });
        if section.is_empty() && SECTIONS.contains(&&*key) {
            sections.push((key, value));
        } else if let Some(flag) = flag(section, &key) {
            let text =
                text(value, flag.kind).ok_or_else(|| format!("{origin} is a section (expected a value)"))?;
            given.set(flag, &text, origin)?;
        } else {
            given.notes.push(format!("ignoring {origin}: etcd has no such setting"));
        }
    }
    Ok(sections)
}

fn flag(section: &str, key: &str) -> Option<Flag> {
    table::find(&match (section, key) {
        (CLIENTS, "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        (CLIENTS, "crl-file") => format!("client-{key}"),
        (PEERS, "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        (PEERS, _) => format!("peer-{}", key.trim_start_matches("peer-")),
        ("socket-options", _) => format!("socket-{key}"),
        ("discovery-config", _) => format!("discovery-{key}"),
        // At the top level, this key would remove a check that etcd keeps.
        ("", "peer-skip-client-san-verification") => return None,
        _ => key.replace("catch-up", "catchup"),
    })
}

/// Returns a value as it would be on the command line.
fn text(value: &Yaml, kind: Kind) -> Option<String> {
    Some(match value {
        // etcd reads YAML 1.1, which has more words for booleans.
        Yaml::String(word) if kind == Kind::Switch => match &*word.to_ascii_lowercase() {
            "y" | "yes" | "on" => true.to_string(),
            "n" | "no" | "off" => false.to_string(),
            _ => word.clone(),
        },
        Yaml::Integer(number) if kind == Kind::Time => format!("{number}ns"),
        // Helm writes large numbers with an exponent.
        Yaml::Real(_) if matches!(kind, Kind::Number | Kind::Signed) => value.as_f64()?.to_string(),
        Yaml::Real(_) if kind == Kind::Time => format!("{}ns", value.as_f64()?),
        Yaml::String(word) | Yaml::Real(word) => word.clone(),
        Yaml::Integer(number) => number.to_string(),
        Yaml::Boolean(switch) => switch.to_string(),
        Yaml::Array(items) => {
            items.iter().map(|item| text(item, kind)).collect::<Option<Vec<_>>>()?.join(",")
        }
        _ => return None,
    })
}
