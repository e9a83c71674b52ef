//! Renders the output of `kvd config`: a config file in which a comment gives the origin of each value.

use clap::Arg;
use kv_client::internal::escape::{printable, printable_json};
use kv_client::internal::input::arguments::innermost;
use raft_net::internal::is_inline_pem;

use super::file::Kind;
use super::metadata::ImplicitDefault;
use super::sources::Sources;
use super::{Address, Config, Settings, ThreadsConfig, memory, values};
use crate::memory::Limit;

/// The column where the trailing `# origin` comment starts.
const ORIGIN_COLUMN: usize = 40;

pub(super) fn render(sources: &Sources, settings: &Settings, config: Option<&Config>) -> String {
    Settings::definitions()
        .get_arguments()
        .map(|setting| render_setting(setting, sources, settings, config))
        .collect()
}

/// An unset setting is commented out, so that it stays unset when the output is used as a config file.
fn render_setting(setting: &Arg, sources: &Sources, settings: &Settings, config: Option<&Config>) -> String {
    let name = setting.get_long().expect("each setting is a flag");
    let toml = |values| one_line(&Kind::for_setting(setting).toml(values));
    let with_origin = |text: String, origin: &str| format!("{text:<ORIGIN_COLUMN$}  # {origin}\n");
    if name == "discard-v2-keys" && !sources.is_set("discard_v2_keys") {
        // This flag confirms a one-time data loss, so do not suggest it for a config file.
        String::new()
    } else if name == "memory-limit"
        && let Some(Limit::Detected(bytes)) = memory::limit(settings)
    {
        with_origin(format!("# {name} = {bytes}"), "the cgroup's memory limit or the machine's memory")
    } else if let Some(values) = config.and_then(|config| placed_values(name, settings, config)) {
        with_origin(format!("# {name} = {}", toml(values)), "derived from machines")
    } else if let Some(values) = values::normalised(innermost(&sources.matches), setting) {
        if values.iter().any(|value| is_inline_key(name, value)) {
            return with_origin(format!("# {name} is set, but not shown"), &sources.origin(setting));
        }
        if let Some(shown) = values::missing_file(innermost(&sources.matches), setting) {
            // The line stays active, so that a config file made from this output fails instead of going without TLS.
            let origin = format!("{}; no such file", sources.origin(setting));
            return with_origin(format!("{name} = {}", toml(vec![shown])), &origin);
        }
        with_origin(format!("{name} = {}", toml(values)), &sources.origin(setting))
    } else if let Some(values) = config.and_then(|config| derived_values(name, config)) {
        with_origin(format!("# {name} = {}", toml(values)), "derived from other settings")
    } else if let Some(ImplicitDefault(value)) = setting.get() {
        with_origin(format!("# {name} = {}", toml(vec![value.clone()])), "default")
    } else if name == "client-threads" {
        let threads = ThreadsConfig::resolve(settings, memory::limit(settings));
        let origin = if threads.shares_consensus_thread {
            "default; the consensus thread also serves clients unless this is set"
        } else {
            "default"
        };
        with_origin(format!("# {name} = {}", threads.workers), origin)
    } else {
        format!("# {name} is not set\n")
    }
}

fn is_inline_key(name: &str, value: &str) -> bool {
    value.contains("PRIVATE KEY") || (name.ends_with("-key") && is_inline_pem(value.as_ref()))
}

/// Returns the value that `--machines` has put in the place of a default.
fn placed_values(name: &str, settings: &Settings, config: &Config) -> Option<Vec<String>> {
    let (given, placed) = match name {
        "name" => (&*settings.name, &*config.name),
        "client" => (settings.client.as_str(), config.network.client_listen.as_str()),
        "peer" => (settings.peer.as_str(), config.network.peer_listen.as_str()),
        _ => return None,
    };
    (given != placed).then(|| vec![placed.to_owned()])
}

/// Returns the effective values of an unset setting that is derived from other settings.
fn derived_values(name: &str, config: &Config) -> Option<Vec<String>> {
    let Config { network, startup, .. } = config;
    match name {
        "advertise-client" => Some(vec![network.client_address.to_string()]),
        "advertise-peer" => Some(vec![network.peer_address.to_string()]),
        "join" => Some(network.join.iter().map(Address::to_string).collect()),
        "etcd-wal-dir" if startup.etcd_layout => Some(vec![startup.etcd_wal_dir.display().to_string()]),
        _ => None,
    }
}

/// Formats a value as TOML, on one line and without control characters.
fn one_line(value: &toml::Value) -> String {
    let text = value.to_string();
    if printable(&text) == text {
        return text;
    }
    // Fall back to JSON, whose strings and arrays are also valid TOML.
    printable_json(&serde_json::to_string(value).expect("JSON can represent each setting")).into_owned()
}
