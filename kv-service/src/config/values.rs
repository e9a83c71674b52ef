//! Trims stray whitespace from setting values, and normalises them for `kvd config`.

use std::any::TypeId;
use std::path::PathBuf;
use std::str::FromStr;

use clap::builder::EnumValueParser;
use clap::{Arg, ArgMatches, Command, value_parser};
use kv_client::internal::input::arguments::{self, items, trimmed, without_return};
use raft_net::internal::{is_missing_pem, shown_path};
use raft_net::tls::TlsVersion;

use super::{Address, AddressError, ByteSize, LogFormat, Url, UrlError};

/// Applies the lenient parsing shared with `kvctl` to a command and its subcommands, and also trims whitespace around
/// values. An empty list item becomes [`Address::BLANK`].
pub(super) fn lenient(command: Command) -> Command {
    fn trim_recursively(command: Command) -> Command {
        command.mut_args(trim_value).mut_subcommands(trim_recursively)
    }
    trim_recursively(arguments::lenient(command))
}

fn trim_value(setting: Arg) -> Arg {
    let value_type = setting.get_value_parser().type_id();
    if value_type == TypeId::of::<Address>() && setting.get_value_delimiter().is_some() {
        setting.value_parser(trimmed(parse_address_item))
    } else if value_type == TypeId::of::<Address>() {
        setting.value_parser(trimmed(Address::from_str))
    } else if value_type == TypeId::of::<Url>() {
        setting.value_parser(trimmed(parse_url_item))
    } else if value_type == TypeId::of::<String>() && setting.get_value_delimiter().is_some() {
        setting.value_parser(trimmed(String::from_str))
    } else if value_type == TypeId::of::<TlsVersion>() {
        setting.value_parser(trimmed(TlsVersion::from_str))
    } else if value_type == TypeId::of::<ByteSize>() {
        setting.value_parser(trimmed(ByteSize::from_str))
    } else if value_type == TypeId::of::<u32>() {
        setting.value_parser(trimmed(value_parser!(u32)))
    } else if value_type == TypeId::of::<u64>() {
        setting.value_parser(trimmed(value_parser!(u64)))
    } else if value_type == TypeId::of::<LogFormat>() {
        setting.value_parser(trimmed(EnumValueParser::<LogFormat>::new()))
    } else if setting.get_id() == "name" || setting.get_id() == "cluster_token" {
        setting.value_parser(|text: &str| Ok::<_, !>(without_return(text)))
    } else {
        setting
    }
}

fn parse_address_item(text: &str) -> Result<Address, AddressError> {
    if text.is_empty() { Ok(Address::BLANK) } else { text.parse() }
}

fn parse_url_item(text: &str) -> Result<Url, UrlError> {
    if text.is_empty() { Ok(Url::new(Address::BLANK, false)) } else { text.parse() }
}

/// Whether a setting is the path of a certificate, a key or a CRL.
pub(super) fn names_file(setting: &Arg) -> bool {
    setting.get_value_names().is_some_and(|names| names == ["FILE"])
}

/// If such a setting names no file, returns the part of its value that may be shown.
pub(super) fn missing_file(settings: &ArgMatches, setting: &Arg) -> Option<String> {
    let path = settings.try_get_one::<PathBuf>(setting.get_id().as_str()).ok()??;
    (names_file(setting) && is_missing_pem(path)).then(|| shown_path(path).display().to_string())
}

/// Returns a setting's normalised values, or `None` if it is unset.
pub(super) fn normalised(settings: &ArgMatches, setting: &Arg) -> Option<Vec<String>> {
    let id = setting.get_id().as_str();
    let raw = settings.get_raw(id)?.map(|value| value.to_string_lossy());
    Some(if let Ok(Some(flag)) = settings.try_get_one::<bool>(id) {
        vec![flag.to_string()]
    } else if let Ok(Some(path)) = settings.try_get_one::<PathBuf>(id) {
        vec![path.display().to_string()]
    } else if let Ok(Some(text)) = settings.try_get_one::<String>(id)
        && setting.get_value_delimiter().is_none()
    {
        vec![text.clone()]
    } else {
        items(raw)
    })
}
