//! `--etcdctl`: takes the connection settings from etcdctl's environment variables and flags.

use std::env;
use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use kv_client::command::Secret;
use kv_client::internal::input::arguments::{trim, without_return};
use kv_client::protocol::Credentials;
use kv_client::tls::Servers;

use crate::options::{Global, TlsArgs, parse_endpoint};

/// TLS URL schemes and their plaintext counterparts.
const SCHEMES: [(&str, &str); 2] = [("https://", "http://"), ("unixs://", "unix://")];

pub(crate) fn is_requested(args: &[OsString]) -> bool {
    args.iter().take_while(|word| *word != "--").any(|word| word == "--etcdctl")
}

/// Reads etcdctl's environment variables instead of kvctl's, and accepts its certificate flags. Flags still take
/// precedence.
pub(crate) fn with_env_vars(command: Command) -> Command {
    let parse_url = |text: &str| parse_endpoint(&without_tls(trim(text))).map(|_| trim(text).to_owned());
    let variables = [
        ("tls_ca", "ETCDCTL_CACERT"),
        ("tls_cert", "ETCDCTL_CERT"),
        ("tls_key", "ETCDCTL_KEY"),
        ("user", "ETCDCTL_USER"),
        ("timeout", "ETCDCTL_COMMAND_TIMEOUT"),
        ("endpoints", "ETCDCTL_ENDPOINTS"),
    ];
    let command = command
        .mut_arg("context", |flag| flag.env(None::<&str>))
        .mut_arg("endpoints", |flag| flag.default_value("127.0.0.1:2379").value_parser(parse_url))
        .mut_arg("tls_ca", |flag| flag.alias("cacert"))
        .mut_arg("tls_cert", |flag| flag.alias("cert"))
        .mut_arg("tls_key", |flag| flag.alias("key"));
    variables.into_iter().fold(command, |command, (id, name)| {
        // As in etcdctl, an empty variable has no effect.
        command.mut_arg(id, |flag| flag.env(non_empty_env(name).map(|_| name)))
    })
}

/// Derives the TLS settings and credentials from the parsed options, as `etcdctl` does.
pub(crate) fn resolve_settings(global: &mut Global, matches: &ArgMatches) -> Result<(), &'static str> {
    if global.context.is_some() {
        return Err("--context and --etcdctl each name a cluster: use only one of them");
    }
    let has_scheme = |scheme: &str| global.endpoints.iter().any(|url| url.starts_with(scheme));
    let wants_tls = SCHEMES.iter().any(|(secure, _)| has_scheme(secure));
    let wants_plain = has_scheme("http://");
    if wants_tls && wants_plain {
        return Err("the endpoints mix http and https: use one scheme");
    }
    let tls = &mut global.tls;
    if wants_plain {
        *tls = TlsArgs::default();
    } else if wants_tls || tls.tls_ca.is_some() || tls.tls_cert.is_some() {
        let skip_verify = non_empty_env("ETCDCTL_INSECURE_SKIP_TLS_VERIFY");
        let skip_verify = skip_verify.is_some_and(|text| ["1", "t", "true"].contains(&&*text.to_lowercase()));
        tls.servers = Some(if skip_verify { Servers::Unverified } else { Servers::Host });
    }
    for url in &mut global.endpoints {
        *url = parse_endpoint(&without_tls(url))?;
    }
    let login = &mut global.login;
    let Some(user) = &login.user else { return Ok(()) };
    let is_flag = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    if is_flag("user") && is_flag("password_file") && matches.get_one("user") == Some(user) {
        // As with etcdctl's `--password`, a colon is then part of the name.
        return Ok(());
    }
    // The commands that `kvctl` suggests in its hints contain `--user NAME` without a password. That flag overrides
    // `ETCDCTL_USER=NAME:PASSWORD`, so still use the variable's password if the names match.
    let embedded_password = || {
        let login = non_empty_env("ETCDCTL_USER")?;
        let (name, password) = login.split_once(':')?;
        (name == user).then(|| without_return(password))
    };
    let password = non_empty_env("ETCDCTL_PASSWORD").or_else(embedded_password);
    let (user, password) = match (password, user.split_once(':')) {
        (Some(password), _) if login.password_file.is_none() => (user.clone(), password),
        (_, Some((user, password))) => (user.to_owned(), password.to_owned()),
        _ => return Ok(()),
    };
    login.user = Some(user.clone());
    login.credentials = Some(Credentials::Password { user, password: Secret(password) });
    Ok(())
}

fn without_tls(url: &str) -> String {
    let plain =
        SCHEMES.iter().find_map(|(secure, plain)| Some(format!("{plain}{}", url.strip_prefix(secure)?)));
    plain.unwrap_or_else(|| url.to_owned())
}

fn non_empty_env(name: &str) -> Option<String> {
    env::var(name).ok().filter(|text| !text.is_empty())
}
