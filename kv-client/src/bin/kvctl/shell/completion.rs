//! Tab completion: finds the words that can come next in a line. Commands, options and option
//! values come from the clap definition. If a key comes next, the caller looks it up in the store.

use std::any::TypeId;
use std::ffi::OsString;

use clap::builder::PossibleValue;
use clap::{Arg, Command};

use super::line::BINARY_NAME;
use crate::value::Key;

/// The possible next words of a line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// One of these words.
    Words(Vec<String>),
    /// A key of the store.
    Key,
}

/// Returns the words that can follow `words`. `is_option` says whether the word being completed starts with a dash.
pub(super) fn next(definition: &Command, words: &[OsString], is_option: bool) -> Next {
    let (mut command, mut position, mut accepts_options) = (definition, 0, true);
    // Set if the previous word was an option that still needs its value.
    let mut option = None;
    for word in words.iter().skip_while(|word| *word == BINARY_NAME) {
        let word = word.to_string_lossy();
        if option.take().is_some() {
            continue;
        }
        if accepts_options && word.starts_with('-') {
            accepts_options = word != "--";
            option = command.get_arguments().find(|argument| expects_value(argument, &word));
        } else if let Some(subcommand) = command.find_subcommand(&*word) {
            command = subcommand;
        } else if command.has_subcommands() {
            return Next::Words(Vec::new());
        } else {
            position += 1;
        }
    }
    if let Some(option) = option {
        return possible_values(option);
    }
    if accepts_options && is_option {
        let options = command.get_arguments().filter(|argument| !argument.is_hide_set());
        return Next::Words(options.filter_map(|option| Some(format!("--{}", option.get_long()?))).collect());
    }
    if command.has_subcommands() {
        let commands = command.get_subcommands().filter(|command| !command.is_hide_set());
        return Next::Words(commands.map(|command| command.get_name().to_owned()).collect());
    }
    command.get_positionals().nth(position).map_or(Next::Words(Vec::new()), possible_values)
}

/// Whether `word` names `option` and that option takes a value.
fn expects_value(option: &Arg, word: &str) -> bool {
    let is_named = match word.strip_prefix("--") {
        Some(long) => option.get_long() == Some(long),
        None => option.get_short().is_some_and(|short| word == format!("-{short}")),
    };
    is_named && option.get_action().takes_values()
}

fn possible_values(argument: &Arg) -> Next {
    if argument.get_value_parser().type_id() == TypeId::of::<Key>() {
        return Next::Key;
    }
    let values = argument.get_possible_values();
    Next::Words(values.iter().map(PossibleValue::get_name).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::shell::line::Line;
    use crate::tokenizer::PartialCommand;

    fn complete(text: &str) -> Next {
        let mut definition = Line::command();
        definition.build();
        let PartialCommand { words, last, .. } = PartialCommand::parse(text);
        next(&definition, &words, last.starts_with('-'))
    }

    /// Asserts that tab completion offers at least the `expected` words after `text`.
    #[track_caller]
    fn assert_offers(text: &str, expected: &[&str]) {
        let Next::Words(words) = complete(text) else { panic!("{text}: a key") };
        for word in expected {
            assert!(words.iter().any(|found| found == word), "{text}: {word} is not in {words:?}");
        }
    }

    #[test]
    fn commands_options_and_their_values_come_from_the_definition() {
        assert_offers("", &["get", "put", "lease", "exit", "help"]);
        assert_offers("kvctl ", &["get"]);
        assert_offers("-o json ", &["get"]);
        assert_offers("lease ", &["grant", "renew", "revoke", "keys", "list"]);
        assert_offers("help member ", &["add"]);
        assert_offers("get -", &["--prefix", "--consistency", "--output"]);
        assert_offers("get --consistency ", &["linearizable", "serializable", "lease"]);
        assert_offers("get a -o ", &["table", "json", "raw"]);
        for text in ["put a ", "get a ", "get --limit ", "status ", "lock ", "lock a -- ", "nonsense a"] {
            assert_eq!(complete(text), Next::Words(Vec::new()), "{text}");
        }
    }

    #[test]
    fn keys_are_offered_where_the_command_takes_a_key() {
        for text in [
            "get ",
            "get a",
            "put ",
            "del ",
            "append ",
            "incr ",
            "cas ",
            "watch ",
            "get -o json ",
            "get --prefix ",
            "get --prefix a --after ",
            "watch --prefix ",
            "del --prefix ",
            "export --prefix ",
            "get -- -",
            "get --keys-only ",
        ] {
            assert_eq!(complete(text), Next::Key, "{text}");
        }
    }
}
