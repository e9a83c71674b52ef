//! Detects when `kvd recover` is given etcd flags or environment variables, and separates them from its own flags.

use std::ffi::OsString;

use super::table;
use crate::config::settings::usual_directory;

/// The flags of `kvd recover` that can be mixed with etcd flags, and whether they take a value.
const OWN: [(&str, bool); 3] = [("yes", false), ("others-are-lost", false), ("bump-revision", true)];

/// Flag names used by both `kvd recover` and etcd.
const SHARED: [&str; 3] = ["config", "help", "version"];

/// If this command recovers a `kvd etcd` node, splits its arguments into `kvd recover` flags and etcd flags.
pub(in crate::config) fn split(
    words: &[OsString],
    variables: &[(OsString, OsString)],
) -> Option<[Vec<OsString>; 2]> {
    let (is_named, flags) = match words {
        [_, first, second, flags @ ..] if first == "recover" && second == "etcd" => (true, flags),
        [_, first, flags @ ..] if first == "recover" => (false, flags),
        _ => return None,
    };
    let (mut own, mut others, mut flags) = (Vec::new(), Vec::new(), flags.iter());
    while let Some(word) = flags.next() {
        match OWN.iter().find(|(own, _)| Some(*own) == name(word)) {
            Some((flag, has_value)) => {
                own.push(word.clone());
                own.extend(
                    (*has_value && *word == *format!("--{flag}")).then(|| flags.next().cloned()).flatten(),
                );
            }
            None => others.push(word.clone()),
        }
    }
    let names = || others.iter().filter_map(name);
    if names().any(|name| name == "h" || SHARED.contains(&name)) {
        return None;
    }
    let is_set = |wanted: &[&str]| {
        variables.iter().any(|(name, value)| wanted.iter().any(|it| name == it) && !value.is_empty())
    };
    // Use etcd's environment variables only if nothing else selects a data directory.
    let has_variables = others.is_empty()
        && is_set(&["ETCD_DATA_DIR", "ETCD_NAME", "ETCD_CONFIG_FILE"])
        && !is_set(&["KV_DIR", "KV_CONFIG"])
        && !usual_directory().exists();
    if !(is_named || has_variables || names().any(|name| table::find(name).is_some())) {
        return None;
    }
    // If a peer certificate is given without a peer URL, assume that the other members use TLS.
    let has = |flag: &str| {
        names().any(|name| name == flag) || table::find(flag).is_some_and(|flag| is_set(&[&flag.variable()]))
    };
    if has("peer-cert-file") && !has("listen-peer-urls") && !has("initial-advertise-peer-urls") {
        others.push("--listen-peer-urls=https://localhost:2380".into());
    }
    Some([own, others])
}

/// The name of a flag, or `None` for a value.
fn name(word: &OsString) -> Option<&str> {
    word.to_str()?.strip_prefix('-')?.trim_start_matches('-').split('=').next()
}
