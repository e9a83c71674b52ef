//! Detects when `kvd recover` is given etcd flags or environment variables, and separates them from its own flags.

use std::ffi::OsString;

use super::table;
use crate::config::settings::default_data_dir;

/// The flags of `kvd recover` that can be mixed with etcd flags, and whether they take a value.
const RECOVER_FLAGS: [(&str, bool); 3] =
    [("yes", false), ("others-are-lost", false), ("bump-revision", true)];

/// Flag names used by both `kvd recover` and etcd.
const SHARED_FLAGS: [&str; 3] = ["config", "help", "version"];

/// If this command recovers a `kvd etcd` node, splits its arguments into `kvd recover` flags and etcd flags.
pub(in crate::config) fn split(
    args: &[OsString],
    variables: &[(OsString, OsString)],
) -> Option<[Vec<OsString>; 2]> {
    let (has_etcd_subcommand, flags) = match args {
        [_, first, second, flags @ ..] if first == "recover" && second == "etcd" => (true, flags),
        [_, first, flags @ ..] if first == "recover" => (false, flags),
        _ => return None,
    };
    let (mut recover_args, mut etcd_args, mut flags) = (Vec::new(), Vec::new(), flags.iter());
    while let Some(arg) = flags.next() {
        match RECOVER_FLAGS.iter().find(|(candidate, _)| Some(*candidate) == flag_name(arg)) {
            Some((flag, has_value)) => {
                recover_args.push(arg.clone());
                recover_args.extend(
                    (*has_value && *arg == *format!("--{flag}")).then(|| flags.next().cloned()).flatten(),
                );
            }
            None => etcd_args.push(arg.clone()),
        }
    }
    let names = || etcd_args.iter().filter_map(flag_name);
    if names().any(|name| name == "h" || SHARED_FLAGS.contains(&name)) {
        return None;
    }
    let any_env_set = |wanted: &[&str]| {
        variables.iter().any(|(name, value)| wanted.iter().any(|it| name == it) && !value.is_empty())
    };
    // Use etcd's environment variables only if nothing else selects a data directory.
    let uses_etcd_env = etcd_args.is_empty()
        && any_env_set(&["ETCD_DATA_DIR", "ETCD_NAME", "ETCD_CONFIG_FILE"])
        && !any_env_set(&["KV_DIR", "KV_CONFIG"])
        && !default_data_dir().exists();
    if !(has_etcd_subcommand || uses_etcd_env || names().any(|name| table::find(name).is_some())) {
        return None;
    }
    // If a peer certificate is given without a peer URL, assume that the other members use TLS.
    let has = |flag: &str| {
        names().any(|name| name == flag)
            || table::find(flag).is_some_and(|flag| any_env_set(&[&flag.env_var()]))
    };
    if has("peer-cert-file") && !has("listen-peer-urls") && !has("initial-advertise-peer-urls") {
        etcd_args.push("--listen-peer-urls=https://localhost:2380".into());
    }
    Some([recover_args, etcd_args])
}

/// The name of a flag, or `None` for a value.
fn flag_name(arg: &OsString) -> Option<&str> {
    arg.to_str()?.strip_prefix('-')?.trim_start_matches('-').split('=').next()
}
