//! Reads the TOML config file, whose keys are the flag names.
//!
//! ```toml
//! name = "n1"
//! join = ["10.0.0.1:7201", "10.0.0.2:7201", "10.0.0.3:7201"]
//! quota = "16GiB"
//! ```
//! Each value in the file is checked by the parser of the corresponding flag.

use std::any::TypeId;
use std::error::Error;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use clap::error::ContextKind;
use clap::{Arg, ArgAction};
use kv_client::internal::input::text::decode;
use raft_net::internal::{read_small_file, shown_path};
use toml::de::{DeTable, DeValue};

use super::values::{lenient, names_file};
use super::{ByteSize, Settings};

#[derive(Debug)]
pub(super) struct ConfigFile(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    location: Place,
    name: String,
    /// The values of the setting, in the string form that they would have on the command line.
    values: Vec<String>,
}

/// The reason why a config file is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum FileError {
    /// The operating system cannot read the file.
    #[error("{}: cannot read the config file: {source}; check that --config points to a readable TOML file", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The config file is not a valid TOML file.
    #[error("{place}: {reason}")]
    Syntax {
        /// The line in which the TOML parser found the error.
        place: Place,
        /// The error message of the TOML parser.
        reason: String,
    },
    /// The file contains an unknown setting.
    #[error("{place}: there is no setting {found}{}", Suggestion(.similar.as_deref()))]
    Unknown {
        /// The line that contains the name.
        place: Place,
        /// The name that the file contains.
        found: String,
        /// The setting with the most similar name, if there is one.
        similar: Option<String>,
    },
    /// A value has the wrong type.
    #[error("{place}: {name} is of type {found} (expected {expected})")]
    Type {
        /// The line that contains the setting.
        place: Place,
        /// The name of the setting.
        name: String,
        /// The type of the value in the file.
        found: &'static str,
        /// The type that the setting expects.
        expected: &'static str,
    },
    /// The value of a setting is invalid.
    #[error("{place}: {name} is {found:?}: {reason}")]
    Value {
        /// The line that contains the setting.
        place: Place,
        /// The name of the setting.
        name: String,
        /// The value in the file.
        found: String,
        /// Why the value was rejected.
        reason: String,
    },
}

/// The position of a line in a config file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// The file.
    pub path: PathBuf,
    /// The line number, starting at 1.
    pub line: usize,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.path.display(), self.line)
    }
}

struct Suggestion<'a>(Option<&'a str>);

impl fmt::Display for Suggestion<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(similar) => write!(f, ": did you mean {similar}?"),
            None => f.write_str(": run kvd config to list all settings"),
        }
    }
}

/// The type of a setting in TOML.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Boolean,
    Number,
    /// A number of bytes, or a string with a unit.
    Size,
    Text,
    List,
}

impl Kind {
    pub(super) fn for_setting(setting: &Arg) -> Self {
        let parsed = setting.get_value_parser().type_id();
        if matches!(setting.get_action(), ArgAction::SetTrue) {
            Self::Boolean
        } else if setting.get_value_delimiter().is_some() {
            Self::List
        } else if parsed == TypeId::of::<u32>() || parsed == TypeId::of::<u64>() {
            Self::Number
        } else if parsed == TypeId::of::<ByteSize>() {
            Self::Size
        } else {
            Self::Text
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Boolean => "boolean, true or false",
            Self::Number => "integer",
            Self::Size => "string or integer, as in \"64MiB\"",
            Self::Text => "string, in quotes",
            Self::List => "array of strings, as in [\"a\", \"b\"]",
        }
    }

    /// Converts a TOML value to command-line strings. Returns `None` if it has the wrong type.
    fn values(self, value: &DeValue<'_>) -> Option<Vec<String>> {
        match (self, value) {
            (Self::Boolean, DeValue::Boolean(value)) => Some(vec![value.to_string()]),
            (Self::Number | Self::Size, DeValue::Integer(value)) => Some(vec![value.to_string()]),
            (Self::Text | Self::Size, DeValue::String(value)) => Some(vec![value.to_string()]),
            // `kvd config` prints a number as a string if it is too large for a TOML integer.
            (Self::Number, DeValue::String(value))
                if value.parse().is_ok_and(|number: u64| i64::try_from(number).is_err()) =>
            {
                Some(vec![value.to_string()])
            }
            (Self::List, DeValue::Array(items)) => {
                items.iter().map(|item| item.get_ref().as_str().map(str::to_owned)).collect()
            }
            _ => None,
        }
    }

    /// Converts command-line strings to a TOML value.
    pub(super) fn toml(self, values: Vec<String>) -> toml::Value {
        if self == Self::List {
            return values.into();
        }
        let value = values.concat();
        let typed = match self {
            Self::Boolean => value.parse().ok().map(toml::Value::Boolean),
            Self::Number => value.parse().ok().map(toml::Value::Integer),
            _ => None,
        };
        typed.unwrap_or(toml::Value::String(value))
    }
}

impl ConfigFile {
    pub(super) fn read(path: &Path) -> Result<Self, FileError> {
        let read = read_small_file(path).and_then(|file| Ok(decode(&file)?));
        let text = read.map_err(|source| FileError::Read { path: shown_path(path), source })?;
        Self::parse(path, &text)
    }

    pub(super) fn parse(path: &Path, text: &str) -> Result<Self, FileError> {
        let locate = |at: usize| {
            let line = 1 + text.bytes().take(at).filter(|byte| *byte == b'\n').count();
            Place { path: path.to_owned(), line }
        };
        let table = DeTable::parse(text).map_err(|error| {
            let place = locate(error.span().map_or(0, |span| span.start));
            let hint = lookalike_hint(text.lines().nth(place.line - 1).unwrap_or_default());
            FileError::Syntax { place, reason: format!("{}{hint}", error.message()) }
        })?;
        let definitions = lenient(Settings::definitions());
        let mut pairs: Vec<_> = table.get_ref().iter().collect();
        pairs.sort_by_key(|(name, _)| name.span().start);
        let mut entries = Vec::new();
        for (name, value) in pairs {
            let place = locate(name.span().start);
            entries.push(Entry::check(&definitions, place, name.get_ref(), value.get_ref())?);
        }
        Ok(Self(entries))
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|entry| entry.name == name)
    }

    fn entry(&self, setting: &Arg) -> Option<&Entry> {
        self.0.iter().find(|entry| Some(entry.name.as_str()) == setting.get_long())
    }

    /// Replaces the default value of a flag by the value in the file, if the file contains one.
    pub(super) fn replace_default(&self, flag: Arg) -> Arg {
        match self.entry(&flag) {
            Some(entry) => flag.default_values(entry.values.clone()),
            None => flag,
        }
    }

    /// Returns the line of the file that contains a setting.
    pub(super) fn location(&self, setting: &Arg) -> Option<&Place> {
        self.entry(setting).map(|entry| &entry.location)
    }
}

impl Entry {
    /// Checks one setting of the file. The definition of the flag with the same name determines the
    /// type and the parser.
    fn check(
        definitions: &clap::Command,
        place: Place,
        name: &str,
        value: &DeValue<'_>,
    ) -> Result<Self, FileError> {
        let name = name.to_owned();
        let Some(flag) = definitions.get_arguments().find(|flag| flag.get_long() == Some(&name)) else {
            return Err(FileError::Unknown {
                place,
                similar: closest_setting(definitions, &name),
                found: name,
            });
        };
        let kind = Kind::for_setting(flag);
        let Some(values) = kind.values(value) else {
            return Err(FileError::Type { place, name, found: value.type_str(), expected: kind.name() });
        };
        if kind != Kind::Boolean {
            let found = values.join(",");
            let shown = if names_file(flag) {
                shown_path(found.as_ref()).display().to_string()
            } else {
                found.clone()
            };
            let parser = clap::Command::new("kvd").no_binary_name(true).arg(flag);
            if let Err(error) = parser.try_get_matches_from([format!("--{name}={found}")]) {
                return Err(FileError::Value { place, name, found: shown, reason: reason(&error) });
            }
        }
        Ok(Self { location: place, name, values })
    }
}

/// Returns a hint if a line has Unicode lookalikes of TOML syntax, as pasted from a web page or word processor.
fn lookalike_hint(line: &str) -> &'static str {
    if line.contains(|character: char| character.is_whitespace() && !character.is_ascii()) {
        "; the line contains a no-break space: replace it with a normal space"
    } else if line.contains(['“', '”', '„', '‘', '’']) {
        "; the line contains typographic quotes: replace them with \""
    } else {
        ""
    }
}

/// Extracts why a flag's value was rejected.
fn reason(error: &clap::Error) -> String {
    match (error.source(), error.get(ContextKind::ValidValue)) {
        (Some(source), _) => source.to_string(),
        (None, Some(valid)) => format!("expected one of {valid}"),
        (None, None) => error.kind().to_string(),
    }
}

/// Returns the setting that `name` is most likely a typo of, if any is close enough.
fn closest_setting(definitions: &clap::Command, name: &str) -> Option<String> {
    let parser = definitions.clone().no_binary_name(true).disable_help_flag(true);
    let error = parser.try_get_matches_from([format!("--{name}")]).err()?;
    let flag = error.get(ContextKind::SuggestedArg)?.to_string();
    Some(flag.trim_start_matches('-').to_owned())
}
