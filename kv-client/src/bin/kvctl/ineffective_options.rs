//! Detects options that have no effect. These only cause warnings, because existing scripts may pass them.

use std::io::{self, IsTerminal};

use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches};
use kv_client::internal::input::arguments::innermost;

use crate::cli::Command;
use crate::format::Format;

/// Returns a warning for each option that has no effect. Environment variables are exempt, because they are shared by
/// many commands.
pub(crate) fn warnings(matches: &ArgMatches) -> Vec<String> {
    let arguments = innermost(matches);
    let source = |id: &str| {
        let known = arguments.ids().find(|known| known.as_str() == id)?;
        arguments.value_source(known.as_str())
    };
    let has = |id: &str| source(id) == Some(ValueSource::CommandLine);
    let output = arguments.try_get_one::<Format>("output").ok().flatten().copied();
    let is_json = output == Some(Format::Json);
    let mut warnings = Vec::new();
    let mut warn = |is_unused: bool, option: &str, reason: &str| {
        if is_unused {
            warnings.push(format!("{option} has no effect {reason}"));
        }
    };
    warn(has("password_file") && source("user").is_none(), "--password-file", "without --user");
    match matches.subcommand_name().unwrap_or_default() {
        "get" => {
            warn(has("count_only") && has("sort_by"), "--sort-by", "with --count-only");
            warn(has("count_only") && has("descending"), "--descending", "with --count-only");
        }
        "txn" => warn(has("or_else") && !has("conditions"), "--else", "without --if"),
        "watch" => warn(has("exec") && output.is_some(), "--output", "with --exec"),
        "elect" => {
            let has_value = has("value") || has("file");
            warn(has("ttl") && !has_value, "--ttl", "without a value");
            warn(is_json && has_value, "--output json", "with a value");
        }
        "member" => warn(has("wait") && has("learner"), "--wait", "with --learner"),
        "import" => {
            warn(has("window") && has("from_etcd"), "--window", "with --from-etcd");
            for id in ["from_ca", "from_cert", "from_key", "from_user"] {
                warn(
                    has(id) && !has("from_etcd"),
                    &format!("--{}", id.replace('_', "-")),
                    "without --from-etcd",
                );
            }
        }
        "export" if has("dir") => warn(output.is_some(), "--output", "with --dir"),
        "export" => warn(output == Some(Format::Table), "--output table", "on an export, which is JSON"),
        "shell" => warn(has("keep_going") && io::stdin().is_terminal(), "--keep-going", "on a terminal"),
        _ => {}
    }
    if is_json && let Ok(command) = Command::from_arg_matches(matches) {
        warn(command.properties().prints_only_text, "--output json", "on this command, which prints text");
    }
    warnings
}
