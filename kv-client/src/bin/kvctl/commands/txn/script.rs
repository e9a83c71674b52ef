//! Parses a transaction in the syntax of `etcdctl txn`: the comparisons, an empty line, the operations for
//! success, an empty line, and the operations for failure.

use kv_client::command::{
    Comparison, Delete, KeyRange, Keys, Operation, Put, Query, RangeQuery, Relation, Target, Transaction,
    prefix_end,
};

use super::quotes::{parse_quoted, split_words};
use crate::commands::lease;
use crate::exit::InvalidScript;

const EXPECTED_COMPARISON: &str = "expected a comparison such as mod(\"key\") = \"0\". Put an empty line before the operations, even if there \
     are no comparisons";

/// A transaction has three lists: comparisons, success operations and failure operations.
pub(super) const LIST_COUNT: usize = 3;

/// A transaction that owns its keys and values.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Script {
    compare: Vec<Condition>,
    then: Vec<Step>,
    or_else: Vec<Step>,
}

#[derive(Debug, PartialEq, Eq)]
struct Condition {
    key: Vec<u8>,
    relation: Relation,
    constant: Constant,
}

#[derive(Debug, PartialEq, Eq)]
enum Constant {
    Number(Target<'static>),
    Value(Vec<u8>),
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Put { key: Vec<u8>, value: Option<Vec<u8>>, lease: Option<u64> },
    Get(Query),
    Delete { key: Vec<u8>, end: Option<Vec<u8>> },
}

impl Script {
    /// Parses a complete script. Lines that start with `#` are comments.
    pub(super) fn parse(text: &str) -> Result<Self, InvalidScript> {
        let mut script = Self::default();
        let mut list = 0;
        for (at, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() {
                list += 1;
            } else if !line.starts_with('#') {
                script.push(list, line).map_err(|problem| InvalidScript { line: at + 1, problem })?;
            }
        }
        if script == Self::default() {
            let problem = "there is no transaction: use --if, --then or --else, or pass etcdctl txn syntax on standard input";
            return Err(InvalidScript { line: 1, problem: problem.to_owned() });
        }
        Ok(script)
    }

    fn push(&mut self, list: usize, line: &str) -> Result<(), String> {
        match list {
            0 => self.compare.push(parse_condition(line)?),
            1 => self.then.push(parse_step(line)?),
            2 if self.compare.is_empty() => {
                return Err(
                    "this failure operation can never run, because the transaction has no comparison. To make it \
                     a success operation, remove an empty line above it".into()
                );
            }
            2 => self.or_else.push(parse_step(line)?),
            _ => return Err("unexpected text after the third empty line, which ends the transaction".into()),
        }
        Ok(())
    }

    pub(super) fn transaction(&self) -> Transaction<'_> {
        Transaction {
            compare: self.compare.iter().map(Condition::comparison).collect(),
            then: self.then.iter().map(Step::operation).collect(),
            or_else: self.or_else.iter().map(Step::operation).collect(),
        }
    }
}

impl Condition {
    fn comparison(&self) -> Comparison<'_> {
        let target = match &self.constant {
            Constant::Number(target) => *target,
            Constant::Value(value) => Target::Value(value),
        };
        Comparison { keys: Keys::One(&self.key), relation: self.relation, target }
    }
}

impl Step {
    fn operation(&self) -> Operation<'_> {
        match self {
            Self::Put { key, value, lease } => {
                Operation::Put(Put { key, value: value.as_deref(), lease: *lease, previous: false })
            }
            Self::Get(query) => Operation::Read(query.clone()),
            Self::Delete { key, end: None } => Operation::delete(key),
            Self::Delete { key, end: Some(end) } => {
                Operation::Delete(Delete { keys: Keys::Range(KeyRange { start: key, end }), previous: false })
            }
        }
    }
}

/// Parses `PROPERTY("KEY") RELATION "CONSTANT"`.
fn parse_condition(line: &str) -> Result<Condition, String> {
    let (property, rest) = line.split_once('(').ok_or(EXPECTED_COMPARISON)?;
    let (key, rest) = parse_quoted(rest.trim_start())?;
    let rest = rest.trim_start().strip_prefix(')').ok_or(EXPECTED_COMPARISON)?.trim_start();
    let (relation, rest) =
        rest.split_at(rest.find(|sign: char| !"=!<>".contains(sign)).unwrap_or(rest.len()));
    let relation = match relation {
        "=" => Relation::Equal,
        "!=" => Relation::NotEqual,
        "<" => Relation::Less,
        ">" => Relation::Greater,
        other => return Err(format!("unknown relation {other:?} (expected =, !=, < or >)")),
    };
    let (constant, rest) = parse_quoted(rest.trim_start())?;
    if !rest.is_empty() {
        return Err(format!("unexpected {rest:?} after the comparison"));
    }
    let constant = match property.trim_end() {
        "val" | "value" => Constant::Value(constant),
        "ver" | "version" => Constant::Number(Target::Version(number(&constant)?)),
        "c" | "create" => Constant::Number(Target::CreateRevision(number(&constant)?)),
        "m" | "mod" => Constant::Number(Target::ModRevision(number(&constant)?)),
        "lease" => {
            Constant::Number(Target::Lease(lease::parse_lease_id(&String::from_utf8_lossy(&constant))?))
        }
        other => {
            return Err(format!(
                "unknown property {other:?} (expected value, version, create, mod or lease)"
            ));
        }
    };
    Ok(Condition { key, relation, constant })
}

fn number(word: &[u8]) -> Result<u64, String> {
    let text = String::from_utf8_lossy(word);
    text.parse().map_err(|_error| format!("{text:?} is not a number (expected decimal digits)"))
}

/// The words of an operation after its name.
#[derive(Default)]
struct Arguments {
    operands: Vec<Vec<u8>>,
    /// Option names and values. The value is empty for a boolean flag.
    options: Vec<(&'static str, Vec<u8>)>,
}

impl Arguments {
    /// Separates options from operands, and rejects any option that is not `known`.
    fn parse(mut words: impl Iterator<Item = Vec<u8>>, known: &[&'static str]) -> Result<Self, String> {
        let mut arguments = Self::default();
        while let Some(word) = words.next() {
            if word == b"--" {
                break;
            }
            if word.len() < 2 || !word.starts_with(b"-") {
                arguments.operands.push(word);
                continue;
            }
            let text = String::from_utf8_lossy(&word);
            let mut parts = text.splitn(2, '=');
            let name = parts.next().unwrap_or_default();
            let Some(name) = known.iter().copied().find(|known| *known == name) else {
                let known = known.join(", ");
                return Err(format!(
                    "unknown option {name:?} (expected {known}). If it is a key or a value, put -- before it"
                ));
            };
            let value = match (matches!(name, "--lease" | "--rev"), parts.next()) {
                (true, Some(value)) => value.as_bytes().to_vec(),
                (true, None) => words.next().ok_or_else(|| format!("{name} needs a value"))?,
                (false, None) => Vec::new(),
                (false, Some(_)) => return Err(format!("{name} takes no value")),
            };
            if arguments.has(name) {
                return Err(format!("{name} appears twice"));
            }
            arguments.options.push((name, value));
        }
        arguments.operands.extend(words);
        Ok(arguments)
    }

    fn value(&self, name: &str) -> Option<&[u8]> {
        self.options.iter().find(|(option, _)| *option == name).map(|(_, value)| value.as_slice())
    }

    fn has(&self, name: &str) -> bool {
        self.value(name).is_some()
    }

    fn key(&self) -> Result<Vec<u8>, String> {
        self.operands.first().cloned().ok_or_else(|| "the key is missing".to_owned())
    }

    /// Returns the range end, or `None` for a single key. An empty end means no upper bound.
    fn end(&self) -> Result<Option<Vec<u8>>, String> {
        match (self.operands.as_slice(), self.has("--prefix"), self.has("--from-key")) {
            ([_], false, false) => Ok(None),
            ([key], true, false) => Ok(Some(prefix_end(key))),
            ([_], false, true) => Ok(Some(Vec::new())),
            // In etcd, an empty end means a single key, and a NUL byte means no upper bound.
            ([_, end], false, false) if end.is_empty() => Ok(None),
            ([_, end], false, false) if end == b"\0" => Ok(Some(Vec::new())),
            ([_, end], false, false) => Ok(Some(end.clone())),
            _ => Err("expected a key, and at most one of a range end, --prefix and --from-key".into()),
        }
    }
}

fn parse_step(line: &str) -> Result<Step, String> {
    let mut words = split_words(line)?.into_iter();
    match words.next().unwrap_or_default().as_slice() {
        b"put" => parse_put(&Arguments::parse(words, &["--lease", "--ignore-value", "--ignore-lease"])?),
        b"get" => parse_get(&Arguments::parse(words, &["--prefix", "--from-key", "--rev"])?),
        b"del" => {
            let arguments = Arguments::parse(words, &["--prefix", "--from-key"])?;
            Ok(Step::Delete { key: arguments.key()?, end: arguments.end()? })
        }
        other => Err(format!("unknown operation \"{}\" (expected put, get or del)", other.escape_ascii())),
    }
}

fn parse_put(arguments: &Arguments) -> Result<Step, String> {
    let value = match (arguments.operands.as_slice(), arguments.has("--ignore-value")) {
        ([_, value], false) => Some(value.clone()),
        ([_], true) => None,
        _ => {
            return Err(
                "put takes a key and either a value or --ignore-value (quote a value that contains spaces)"
                    .into(),
            );
        }
    };
    let lease = match (arguments.value("--lease"), arguments.has("--ignore-lease")) {
        (None, false) => Some(0),
        (None, true) => None,
        (Some(id), false) => Some(lease::parse_lease_id(&String::from_utf8_lossy(id))?),
        (Some(_), true) => return Err("--lease and --ignore-lease cannot be used together".into()),
    };
    Ok(Step::Put { key: arguments.key()?, value, lease })
}

fn parse_get(arguments: &Arguments) -> Result<Step, String> {
    let key = arguments.key()?;
    let revision = arguments.value("--rev").map_or(Ok(0), number)?;
    Ok(Step::Get(match arguments.end()? {
        None => Query::Get { key, revision },
        Some(end) => Query::Range(RangeQuery { start: key, end, revision, ..RangeQuery::default() }),
    }))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};

    use super::*;

    fn literal(bytes: &[u8]) -> String {
        format!("\"{}\"", bytes.escape_ascii().to_string().replace("\\'", "'"))
    }

    #[test]
    fn an_error_names_its_line() {
        for (text, line, problem) in [
            ("", 1, "no transaction"),
            ("\n\n\n", 1, "no transaction"),
            ("put a b\n", 1, "Put an empty line before"),
            ("# comment\nmod(a) = \"0\"", 2, "a quoted string"),
            ("mod(\"a\") >= \"0\"", 1, "unknown relation"),
            ("mod(\"a\") = \"x\"", 1, "not a number"),
            ("mod(\"a\") = \"0\" or", 1, "after the comparison"),
            ("size(\"a\") = \"0\"", 1, "unknown property"),
            ("\nput a b c", 2, "quote a value"),
            ("\nput a b\nput \"c d", 3, "not closed"),
            ("\nget a --limit=1", 2, "unknown option"),
            ("\ndel a --prefix=false", 2, "takes no value"),
            ("\ndel a b --prefix", 2, "at most one"),
            ("\ndel --prefix", 2, "key is missing"),
            ("\n\nput a b", 3, "can never run"),
            ("mod(\"a\") = \"0\"\n\n\n\nput a b", 5, "ends the transaction"),
        ] {
            let error = Script::parse(text).unwrap_err();
            assert!(error.line == line && error.problem.contains(problem), "{text:?}: {error}");
        }
    }

    #[test]
    fn ranges_and_options_match_etcdctl() {
        let delete = |end: Option<&str>| Step::Delete { key: "a".into(), end: end.map(Vec::from) };
        let put =
            |value: Option<&str>, lease| Step::Put { key: "a".into(), value: value.map(Vec::from), lease };
        for (line, expected) in [
            ("del a", delete(None)),
            ("del a \"\"", delete(None)),
            ("del a c", delete(Some("c"))),
            ("del a \"\\x00\"", delete(Some(""))),
            ("del a --prefix", delete(Some("b"))),
            ("del --from-key a", delete(Some(""))),
            ("put a {\"b\":1}", put(Some("{\"b\":1}"), Some(0))),
            ("put a 'b \\n' --lease 1f", put(Some("b \\n"), Some(31))),
            ("put --ignore-lease a -- -1", put(Some("-1"), None)),
            ("put a --ignore-value --lease=2", put(None, Some(2))),
            ("get a --rev=7", Step::Get(Query::Get { key: "a".into(), revision: 7 })),
        ] {
            assert_eq!(parse_step(line), Ok(expected), "{line}");
        }
    }

    proptest! {
        #[test]
        fn quoting_round_trips_any_bytes(key in vec(any::<u8>(), 0..20), value in vec(any::<u8>(), 0..20)) {
            let text = format!("value({0}) != {1}\n\nput -- {0} {1}\n\ndel -- {0}", literal(&key), literal(&value));
            let comparison =
                Comparison { keys: Keys::One(&key), relation: Relation::NotEqual, target: Target::Value(&value) };
            let expected =
                Transaction::of(Operation::put(&key, &value)).when(comparison).or_else(Operation::delete(&key));
            let script = Script::parse(&text).unwrap();
            prop_assert_eq!(script.transaction(), expected);
        }

        #[test]
        fn no_line_is_silently_ignored(
            text in r#"(\n|\n|mod\("a"\) = "0"\n|put a b\n|del |get |value\(|--prefix|--rev|\\[xu0]|[ "'`\\)=#aé-]){0,12}"#
        ) {
            match Script::parse(&text) {
                Ok(Script { compare, then, or_else }) => {
                    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
                    prop_assert_eq!(compare.len() + then.len() + or_else.len(), lines.count());
                }
                Err(error) => prop_assert!((1..=text.lines().count().max(1)).contains(&error.line)),
            }
        }
    }
}
