//! Parses the values of flags and environment variables: paths, booleans and lists.

use std::any::TypeId;
use std::env;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, PossibleValue, TypedValueParser};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Command};
use raft_net::internal::without_login;

use crate::escape::printable;

/// Installs this module's lenient parsers for all path arguments and boolean environment variables, including those of
/// subcommands. Also keeps the values of environment variables, which may be secrets, out of `--help`.
#[must_use]
pub fn lenient(command: Command) -> Command {
    let adapt = |argument: Arg| {
        let argument = argument.hide_env_values(true);
        if argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
            argument.value_parser(PathParser)
        } else if matches!(argument.get_action(), ArgAction::SetTrue) && argument.get_env().is_some() {
            argument.value_parser(parse_bool)
        } else {
            argument
        }
    };
    command.mut_args(adapt).mut_subcommands(lenient)
}

/// Parses with [`path`]. Unlike clap's own errors, its error does not quote the value, which may be a misplaced secret.
#[derive(Clone)]
struct PathParser;

impl TypedValueParser for PathParser {
    type Value = PathBuf;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<PathBuf, clap::Error> {
        let parser = PathBufValueParser::new().try_map(|literal| path(&literal));
        parser.parse_ref(command, arg, value).map_err(|mut error| {
            if !value.is_empty() {
                error.insert(ContextKind::InvalidValue, ContextValue::String("…".to_owned()));
            }
            error
        })
    }
}

/// Returns the arguments of the innermost subcommand, which include the global options.
#[must_use]
pub fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_name, inner)| innermost(inner))
}

/// Escapes control characters and hides logins in the arguments quoted by a clap error. PEM text starts with hyphens, so
/// clap takes it for an unknown option, of which only the first word is shown.
#[must_use]
pub fn printable_error(mut error: clap::Error) -> clap::Error {
    if error.kind() == ErrorKind::UnknownArgument
        && let Some(ContextValue::String(text)) = error.get(ContextKind::InvalidArg)
        && text.starts_with("---")
        && let Some((word, _rest)) = text.split_once(char::is_whitespace)
    {
        let shown = format!("{word} …");
        let tip = "if a value starts with -, write --OPTION=VALUE, or put -- before the operands";
        error.insert(ContextKind::InvalidArg, ContextValue::String(shown));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    // Several lines are the contents of a file, which may be a secret.
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(text)) = error.get(kind)
            && let Some((first_line, _rest)) = text.split_once('\n')
        {
            let shown = format!("{first_line} …");
            error.insert(kind, ContextValue::String(shown));
            error.remove(ContextKind::Suggested);
        }
    }
    let quoted = error.context().filter_map(|(kind, value)| match value {
        ContextValue::String(text) => Some((kind, printable(&without_login(text)).into_owned())),
        _ => None,
    });
    for (kind, text) in quoted.collect::<Vec<_>>() {
        error.insert(kind, ContextValue::String(text));
    }
    error
}

/// Replaces clap's suggestions for an unknown option or subcommand with the result of `hint`, if any.
#[must_use]
pub fn with_hint(mut error: clap::Error, hint: impl Fn(&str) -> Option<String>) -> clap::Error {
    let unknown = match error.kind() {
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        _ => None,
    };
    if let Some(ContextValue::String(word)) = unknown
        && let Some(hint) = hint(word.split_once('=').map_or(word, |(option, _value)| option))
    {
        // Remove the usage line too, because it repeats clap's guess.
        for guess in [ContextKind::SuggestedArg, ContextKind::SuggestedSubcommand, ContextKind::Usage] {
            error.remove(guess);
        }
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    }
    error
}

/// Removes white space and byte order marks around a value.
#[must_use]
pub fn trim(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}')
}

/// Trims the items of a list, and leaves out the empty ones.
pub fn items(list: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    list.into_iter().map(|item| trim(item.as_ref()).to_owned()).filter(|item| !item.is_empty()).collect()
}

/// Removes the trailing carriage return that a CRLF environment file leaves on a name or password.
#[must_use]
pub fn without_return(text: &str) -> String {
    text.strip_suffix('\r').unwrap_or(text).to_owned()
}

/// Returns a parser that trims a value before it passes the value to `parser`.
pub fn trimmed<P: TypedValueParser>(parser: P) -> impl TypedValueParser<Value = P::Value> {
    Trimmed(parser)
}

#[derive(Clone)]
struct Trimmed<P>(P);

impl<P: TypedValueParser> TypedValueParser for Trimmed<P> {
    type Value = P::Value;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<P::Value, clap::Error> {
        self.0.parse_ref(command, arg, value.to_str().map_or(value, |text| trim(text).as_ref()))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

fn parse_bool(text: &str) -> Result<bool, &'static str> {
    match &*trim(text).to_ascii_lowercase() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "0" | "false" | "no" | "off" | "" => Ok(false),
        _ => Err("expected a boolean: true/false, yes/no, on/off or 1/0"),
    }
}

/// Why a leading `~` cannot be expanded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PathError {
    /// The user has no home directory.
    #[error("cannot expand ~ because HOME is not an absolute path: write the full path")]
    NoHome,
    /// The path starts with `~NAME/`.
    #[error("cannot expand another user's home directory (only ~/ is expanded): write the full path")]
    OtherUser,
}

/// Expands a leading `~` and strips a trailing carriage return. If the literal path exists, it is returned unchanged,
/// because a node may already be using it as its data directory.
///
/// # Errors
/// [`PathError`]: the home directory is unknown.
pub fn path(literal: &Path) -> Result<PathBuf, PathError> {
    let bytes = literal.as_os_str().as_bytes();
    // An ordinary path is not accessed, so that a backup target on a hung file system cannot block startup.
    let is_ordinary = !bytes.starts_with(b"~") && !bytes.ends_with(b"\r");
    if is_ordinary || literal.exists() {
        return Ok(literal.to_owned());
    }
    let home = || env::home_dir().filter(|home| home.is_absolute()).ok_or(PathError::NoHome);
    let bytes = bytes.strip_suffix(b"\r").unwrap_or(bytes);
    let path = Path::new(OsStr::from_bytes(bytes));
    match path.strip_prefix("~") {
        Ok(rest) => Ok(home()?.join(rest)),
        Err(_) if bytes.starts_with(b"~") && bytes.contains(&b'/') => Err(PathError::OtherUser),
        Err(_) => Ok(path.to_owned()),
    }
}
