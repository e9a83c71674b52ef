//! Reconstructs the connection options, so that commands suggested in messages reach the same cluster.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches};
use kv_client::internal::escape::shell_bytes;
use kv_client::internal::input::arguments::{items, without_return};
use kv_client::tls::Servers;
use raft_net::internal::shown_path;

use crate::options::{Global, parse_endpoint};

const SWITCHES: [&str; 3] = ["etcdctl", "endpoints_only", "tls_verify_host"];
const OPTIONS: [&str; 8] =
    ["context", "endpoints", "tls_ca", "tls_cert", "tls_key", "user", "password_file", "timeout"];

/// Returns `kvctl` with the connection options, quoted for a shell. Environment variables become flags, because they
/// may have been set for one command only.
pub(crate) fn command_prefix(matches: &ArgMatches, global: &Global) -> String {
    let flag = |id: &str| format!("--{}", id.replace('_', "-"));
    let mut words = Vec::new();
    if global.tls.servers == Some(Servers::Unverified) {
        // This setting exists only as an environment variable.
        words.push("ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true".to_owned());
    }
    words.push("kvctl".to_owned());
    words.extend(SWITCHES.into_iter().filter(|id| matches.get_flag(id)).map(flag));
    for id in OPTIONS {
        if let Some(value) = explicit_value(matches, global, id) {
            words.push(option(&flag(id), value));
        }
    }
    words.join(" ")
}

/// Lets the last occurrence of an option win, because both an alias and a suggested command may supply it.
pub(crate) fn repeatable(option: Arg) -> Arg {
    if matches!(option.get_action(), ArgAction::Append) {
        return option;
    }
    let id = option.get_id().clone();
    option.overrides_with(id)
}

/// Refuses a repeated option with different addresses, which may belong to different clusters. Scans the raw
/// arguments, because clap drops a global option before the subcommand if another one follows the subcommand.
pub(crate) fn check_address_lists(args: &[OsString]) -> Result<(), String> {
    let words: Vec<_> =
        args.iter().take_while(|word| *word != "--").map(|word| word.to_string_lossy()).collect();
    for names in [&["--endpoints", "-e"][..], &["--from-etcd"], &["--context"]] {
        let mut lists = Vec::new();
        for (index, word) in words.iter().enumerate() {
            match names.iter().find_map(|name| word.strip_prefix(name)) {
                Some("") => lists.extend(words.get(index + 1).map(|list| &**list)),
                Some(rest) if rest.starts_with('=') => lists.push(&rest[1..]),
                Some(rest) if !word.starts_with("--") => lists.push(rest),
                _ => {}
            }
        }
        if let Some(other) = lists.iter().find(|list| addresses(list) != addresses(lists[0])) {
            let (found, expected) = match names[0] {
                "--context" => ("with different values".to_owned(), "one file"),
                _ => (format!("as {:?} and as {other:?}", lists[0]), "one comma-separated list"),
            };
            return Err(format!(
                "{} is given twice, {found}: give {expected}, and check whether an alias adds the other",
                names[0]
            ));
        }
    }
    Ok(())
}

fn addresses(list: &str) -> BTreeSet<String> {
    items(list.split(',')).into_iter().map(|address| parse_endpoint(&address).unwrap_or(address)).collect()
}

/// Keeps an alias's `--user NAME:PASSWORD` when a suggested command has overridden it with `--user NAME`.
pub(crate) fn keep_password(user: &mut String, args: &[OsString]) {
    let words: Vec<_> =
        args.iter().filter_map(|word| word.to_str()).take_while(|word| *word != "--").collect();
    for pair in words.windows(2) {
        let login = if pair[0] == "--user" { Some(pair[1]) } else { pair[0].strip_prefix("--user=") };
        if let Some(login) = login.filter(|login| login.starts_with(&format!("{user}:"))) {
            *user = without_return(login);
        }
    }
}

/// Like [`kv_client::internal::escape::shell_option`], for a value that need not be UTF-8.
pub(crate) fn option(name: &str, value: impl AsRef<[u8]>) -> String {
    let value = value.as_ref();
    let separator = if value.starts_with(b"-") { '=' } else { ' ' };
    format!("{name}{separator}{}", shell_bytes(value))
}

/// Returns an explicitly set option value, without any secret. The value is returned even if it equals the
/// default, because it may override an environment variable.
fn explicit_value(matches: &ArgMatches, global: &Global, id: &str) -> Option<Vec<u8>> {
    let source = matches.value_source(id)?;
    if source == ValueSource::DefaultValue {
        return None;
    }
    if let Ok(Some(path)) = matches.try_get_one::<PathBuf>(id)
        && shown_path(path) != *path
    {
        // The value is no file, so it may be a private key in PEM. A variable is probably still set for the next command.
        return (source == ValueSource::CommandLine).then(|| b"FILE".to_vec());
    }
    let mut seen = HashSet::new();
    let items: Vec<_> =
        matches.get_raw(id)?.map(OsStrExt::as_bytes).filter(|item| seen.insert(*item)).collect();
    let value = items.join(&b',');
    if id == "user"
        && let Some(name) = &global.login.user
        && name.as_bytes() != value
    {
        if source == ValueSource::EnvVariable && matches.contains_id("password_file") {
            // Leave `--user` out, so that the suggested command still takes `NAME:PASSWORD` from the environment. With
            // `--user NAME`, it would use the password from `--password-file` instead.
            return None;
        }
        return Some(name.clone().into_bytes());
    }
    Some(value)
}
