//! `kvctl txn`: runs a transaction given as `--if`, `--then` and `--else`, or in etcdctl's syntax on standard input.

mod quotes;
mod script;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};

use anyhow::{Context, Result};
use clap::Args;
use kv_client::Client;
use kv_client::command::{
    Comparison, Delete, KeyRange, Keys, Operation, OperationResult, Query, RangeQuery, Relation, Target,
    Transaction, TransactionResult, prefix_end,
};
use kv_client::internal::escape::printable_bytes;
use kv_client::internal::input::text::checked;
use kv_client::{Record, Response};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, BufReader};

use self::script::{LIST_COUNT, Script};
use super::lease;
use crate::exit::{ConditionsFailed, InvalidScript, InvalidStep, ResultsTruncated, Usage};
use crate::format::Format;
use crate::jsonl::Pair;
use crate::lines::Lines;
use crate::options::Global;
use crate::output;
use crate::tokenizer;

/// The maximum length of a transaction on standard input, in bytes.
const MAX_INPUT_BYTES: u64 = 64 << 20;

const EXAMPLES: &str = "\
Conditions (PROPERTY is value, version, created, modified or lease; RELATION is =, !=, < or >):
  PROPERTY KEY RELATION CONSTANT   compares a key's property; a missing key has no value, and its other properties are 0
  exists KEY, absent KEY           whether the key exists

Operations:
  put KEY VALUE, append KEY VALUE, incr KEY [N], get KEY, get --prefix PREFIX, del KEY, del --prefix PREFIX

Words are separated by spaces. Quotes, backslashes and comments (#) work as in a shell.
Lease IDs are hexadecimal. get --prefix shows at most 10,000 keys or 1 MiB, and exits with 9 if there are more.

Example: take a lock only if it is free, and show its holder otherwise
  kvctl txn --if 'absent lock' --then 'put lock worker-1' --else 'get lock'

Without --if, --then and --else, the command reads standard input in etcdctl txn syntax: the comparisons, an
empty line, the success operations, an empty line, and the failure operations:
  create(\"lock\") = \"0\"

  put lock \"worker 1\"

  get lock
The properties are value, version, create, mod and lease. The operations are:
  put KEY VALUE [--lease ID | --ignore-lease], put KEY --ignore-value
  get KEY [END | --prefix | --from-key] [--rev REVISION], del KEY [END | --prefix | --from-key]";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TxnArgs {
    /// Condition to check; if repeated, all conditions must hold
    #[arg(long = "if", value_name = "CONDITION")]
    conditions: Vec<String>,
    /// Operation to run if all conditions hold; can be repeated
    #[arg(long = "then", value_name = "OPERATION")]
    then: Vec<String>,
    /// Operation to run if any condition fails; can be repeated
    #[arg(long = "else", value_name = "OPERATION")]
    or_else: Vec<String>,
}

pub(crate) async fn txn(client: &Client, global: &Global, args: TxnArgs) -> Result<()> {
    if args.conditions.is_empty() && args.then.is_empty() && args.or_else.is_empty() {
        let script = Script::parse(&read_input(global).await?)?;
        return run(client, global.output, script.transaction()).await;
    }
    let split = |steps: &[String]| steps.iter().map(|step| split_step(step)).collect::<Result<Vec<_>, _>>();
    let (conditions, then, or_else) = (split(&args.conditions)?, split(&args.then)?, split(&args.or_else)?);
    // The end key of a `--prefix` range is computed, so an operation cannot borrow it from the
    // parsed words. This list owns the end keys.
    let ends: Vec<_> = then.iter().chain(&or_else).map(|words| range_end(words)).collect();
    let (then_ends, else_ends) = ends.split_at(then.len());
    let transaction = Transaction {
        compare: conditions.iter().map(|words| parse_comparison(words)).collect::<Result<_, _>>()?,
        then: parse_operations(&then, then_ends)?,
        or_else: parse_operations(&or_else, else_ends)?,
    };
    run(client, global.output, transaction).await
}

/// Reads standard input to its end. On a terminal, the third empty line also ends the input.
async fn read_input(global: &Global) -> Result<String> {
    if global.shell.is_some() {
        let usage = "cannot read a transaction from standard input inside the kvctl shell: use --if, --then or --else";
        return Err(Usage(usage).into());
    }
    let is_terminal = io::stdin().is_terminal();
    if is_terminal {
        say!(
            "Enter the comparisons, the success operations, and the failure operations. An empty line ends each list."
        );
    }
    let mut lines = Lines::new(BufReader::new(tokio::io::stdin().take(MAX_INPUT_BYTES + 1)));
    let mut text = String::new();
    let mut empty_lines = 0;
    for number in 1.. {
        let line = lines.next(usize::MAX).await.context("standard input")?;
        if line.is_empty() {
            break;
        }
        let line =
            checked(line).map_err(|error| InvalidScript { line: number, problem: error.to_string() })?;
        text.push_str(line);
        empty_lines += usize::from(line.trim().is_empty());
        if is_terminal && empty_lines == LIST_COUNT {
            break;
        }
    }
    anyhow::ensure!(
        lines.bytes_read <= MAX_INPUT_BYTES,
        "standard input is too long (at most {MAX_INPUT_BYTES} bytes)"
    );
    Ok(text)
}

async fn run(client: &Client, output: Option<Format>, transaction: Transaction<'_>) -> Result<()> {
    if transaction.then.iter().chain(&transaction.or_else).any(deletes_from_empty_key) {
        let usage = r#"a del has an empty prefix or start key, so nothing was changed: to delete every key, use kvctl del --all, or del "\x00" --from-key on standard input"#;
        return Err(Usage(usage).into());
    }
    let has_else = !transaction.or_else.is_empty();
    let response = client.transaction(transaction).await?;
    if !response.value.succeeded && !has_else {
        return Err(ConditionsFailed.into());
    }
    print(Format::or_default(output), &response)?;
    let has_more = |result: &OperationResult| matches!(result, OperationResult::Page(page) if page.more);
    anyhow::ensure!(!response.value.results.iter().any(has_more), ResultsTruncated(response.revision));
    Ok(())
}

const fn deletes_from_empty_key(operation: &Operation<'_>) -> bool {
    matches!(operation, Operation::Delete(Delete { keys: Keys::Range(KeyRange { start: [], .. }), .. }))
}

fn parse_operations<'a>(
    steps: &'a [Vec<String>],
    ends: &'a [Vec<u8>],
) -> Result<Vec<Operation<'a>>, InvalidStep> {
    steps.iter().zip(ends).map(|(words, end)| parse_operation(words, end)).collect()
}

/// Splits a condition or an operation into words.
fn split_step(text: &str) -> Result<Vec<String>, InvalidStep> {
    let commands = tokenizer::commands(text.trim_start_matches('\u{feff}'))
        .and_then(|commands| <[_; 1]>::try_from(commands).ok());
    let Some([words]) = commands else { return Err(InvalidStep(text.to_owned())) };
    let text = |word: OsString| word.into_string().expect("splitting UTF-8 yields UTF-8");
    Ok(words.into_iter().map(text).collect())
}

fn parse_comparison(words: &[String]) -> Result<Comparison<'_>, InvalidStep> {
    let invalid = || InvalidStep(words.join(" "));
    let text: Vec<_> = words.iter().map(String::as_str).collect();
    let (property, key, relation, constant) = match text[..] {
        ["absent", key] => return Ok(Comparison::absent(key.as_bytes())),
        ["exists", key] => ("version", key, ">", "0"),
        [property, key, relation, constant] => (property, key, relation, constant),
        _ => return Err(invalid()),
    };
    let relation = match relation {
        "=" => Relation::Equal,
        "!=" => Relation::NotEqual,
        "<" => Relation::Less,
        ">" => Relation::Greater,
        _ => return Err(invalid()),
    };
    let number = || constant.parse().map_err(|_error| invalid());
    let target = match property {
        "value" => Target::Value(constant.as_bytes()),
        "version" => Target::Version(number()?),
        "created" => Target::CreateRevision(number()?),
        "modified" => Target::ModRevision(number()?),
        "lease" => Target::Lease(lease::parse_lease_id(constant).map_err(|_error| invalid())?),
        _ => return Err(invalid()),
    };
    Ok(Comparison { keys: Keys::One(key.as_bytes()), relation, target })
}

/// Returns the end of the key range of an operation with `--prefix`.
fn range_end(words: &[String]) -> Vec<u8> {
    words.last().map(|prefix| prefix_end(prefix.as_bytes())).unwrap_or_default()
}

fn parse_operation<'a>(words: &'a [String], end: &'a [u8]) -> Result<Operation<'a>, InvalidStep> {
    let invalid = || InvalidStep(words.join(" "));
    let text: Vec<_> = words.iter().map(String::as_str).collect();
    Ok(match text[..] {
        ["put", key, value] => Operation::put(key.as_bytes(), value.as_bytes()),
        ["append", key, value] => Operation::Append { key: key.as_bytes(), value: value.as_bytes() },
        ["incr", key] => Operation::Increment { key: key.as_bytes(), delta: 1 },
        ["incr", key, by] => {
            Operation::Increment { key: key.as_bytes(), delta: by.parse().map_err(|_error| invalid())? }
        }
        ["get", "--prefix", prefix] => {
            let (start, end) = (prefix.as_bytes().to_vec(), end.to_vec());
            Operation::Read(Query::Range(RangeQuery { start, end, ..RangeQuery::default() }))
        }
        ["get", key] => Operation::get(key.as_bytes()),
        ["del", "--prefix", prefix] => {
            let range = KeyRange { start: prefix.as_bytes(), end };
            Operation::Delete(Delete { keys: Keys::Range(range), previous: false })
        }
        ["del", key] => Operation::delete(key.as_bytes()),
        _ => return Err(invalid()),
    })
}

fn print(format: Format, response: &Response<TransactionResult>) -> Result<()> {
    let TransactionResult { succeeded, results } = &response.value;
    let mut out = io::stdout().lock();
    if format == Format::Json {
        let results: Vec<_> = results.iter().map(result_to_json).collect::<Result<_, _>>()?;
        let document = json!({ "succeeded": succeeded, "results": results, "revision": response.revision });
        return Ok(output::json(&mut out, &document)?);
    }
    if format == Format::Table {
        let branch = if *succeeded { "the conditions hold" } else { "a condition does not hold" };
        writeln!(out, "{branch}; revision {}", response.revision)?;
    }
    for result in results {
        match result {
            OperationResult::Deleted { count: number, .. } | OperationResult::Appended { length: number } => {
                writeln!(out, "{number}")?;
            }
            OperationResult::Incremented { value } => writeln!(out, "{value}")?,
            OperationResult::Found(record) => {
                record.iter().try_for_each(|record| write_record(&mut out, format, record))?;
            }
            OperationResult::Page(page) => {
                page.records.iter().try_for_each(|record| write_record(&mut out, format, record))?;
            }
            OperationResult::Put { .. } | OperationResult::Transaction(_) => {}
        }
    }
    Ok(())
}

fn write_record(out: &mut impl Write, format: Format, record: &Record) -> io::Result<()> {
    if format == Format::Table {
        return writeln!(out, "{}\t{}", printable_bytes(&record.key), printable_bytes(&record.value));
    }
    out.write_all(&output::key(&record.key))?;
    out.write_all(b"\t")?;
    out.write_all(&output::value(&record.value))?;
    out.write_all(b"\n")
}

fn result_to_json(result: &OperationResult) -> Result<Value, serde_json::Error> {
    let pair = |record: &Record| serde_json::to_value(Pair::new(&record.key, Some(&record.value)));
    Ok(match result {
        OperationResult::Deleted { count, .. } => json!({ "deleted": count }),
        OperationResult::Appended { length } => json!({ "length": length }),
        OperationResult::Incremented { value } => json!({ "value": value }),
        OperationResult::Found(record) => json!({ "found": record.as_ref().map(pair).transpose()? }),
        OperationResult::Page(page) => {
            json!({ "found": page.records.iter().map(pair).collect::<Result<Vec<_>, _>>()?, "more": page.more })
        }
        OperationResult::Put { .. } | OperationResult::Transaction(_) => json!({}),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_step_accepts_exactly_one_command() {
        assert_eq!(split_step("put 'a b' c").unwrap(), ["put", "a b", "c"]);
        for invalid in ["", "  ", "put 'a", "a \\", "put a b\nput c d"] {
            split_step(invalid).unwrap_err();
        }
    }

    #[test]
    fn a_condition_compares_a_property_with_a_constant() {
        let parsed = |text: &str| format!("{:?}", parse_comparison(&split_step(text).unwrap()));
        assert_eq!(parsed("exists k"), parsed("version k > 0"));
        assert_eq!(parsed("absent k"), parsed("version k = 0"));
        assert!(parsed("value k != 'a b'").contains("NotEqual"));
        assert!(parsed("lease k = 1f").contains("Lease(31)"));
        for invalid in ["version k = x", "size k = 1", "value k ~ x", "absent"] {
            assert!(parsed(invalid).starts_with("Err"), "{invalid}");
        }
    }
}
