//! Writes the log messages of `kvd` to standard error, one line for each event.

pub(crate) mod log_queue;
pub(crate) mod rotation;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IsTerminal, Write, stderr};

use clap::ValueEnum;
use kv_client::internal::escape::{printable, printable_json};
use kv_client::internal::input::arguments::items;
use serde_json::{Value, json};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, ParseError};
use tracing_subscriber::fmt::format::{DefaultFields, Format, Json, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use rotation::{LogFile, Rotation};

/// The name of the event logged when a node fails. In etcd's format it gets the level `fatal`, which scripts watch for.
pub(crate) const FATAL: &str = "fatal";

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}

/// Writes the events of this process to standard error. While a node runs, lines are dropped if that output blocks or
/// fails.
///
/// # Errors
/// Fails if `filter` is invalid.
pub(crate) fn start(filter: &str, format: LogFormat) -> Result<(), ParseError> {
    start_with(filter, format, false)
}

/// Like [`start`], but JSON output uses etcd's field names.
///
/// # Errors
/// See [`start`].
pub(crate) fn start_as_etcd(filter: &str, format: LogFormat) -> Result<(), ParseError> {
    start_with(filter, format, true)
}

/// Queues a line behind any pending log output and waits until it is written, unless the output is stuck. Unlike
/// `eprintln!`, this never panics, so it is safe for a final message before exit.
pub(crate) fn write_line(text: &str) {
    log_queue::push(format!("{text}\n").into_bytes());
    log_queue::flush();
}

/// Redirects logging to `outputs`: `stderr`, `stdout` or file paths. If a file cannot be opened, falls back to standard
/// error and returns a warning.
pub(crate) fn write_to(outputs: &[String], rotation: Option<Rotation>) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut writers = BTreeMap::<&str, Box<dyn Write + Send>>::new();
    for output in outputs.iter().map(String::as_str).filter(|output| !output.is_empty()) {
        match output {
            "stderr" => drop(writers.insert(output, Box::new(stderr()))),
            "stdout" | "-" => drop(writers.insert("stdout", Box::new(io::stdout()))),
            path => match LogFile::open(path.into(), rotation) {
                Ok(file) => drop(writers.insert(path, Box::new(file))),
                Err(error) => {
                    warnings.push(format!(
                        "cannot open the log file {path}: {error}; using standard error instead"
                    ));
                    writers.insert("stderr", Box::new(stderr()));
                }
            },
        }
    }
    if !writers.is_empty() {
        log_queue::set_outputs(writers.into_values());
    }
    warnings
}

fn start_with(filter: &str, format: LogFormat, is_etcd: bool) -> Result<(), ParseError> {
    // tungstenite traces each WebSocket message, including any password or value in it.
    let filter = EnvFilter::try_new(filter)?.add_directive("tungstenite=off".parse()?);
    let builder = tracing_subscriber::fmt().with_env_filter(filter);
    match format {
        LogFormat::Human => builder
            .fmt_fields(PrintableFields)
            .with_writer(|| QueueWriter)
            .with_ansi(stderr().is_terminal() && !log_queue::has_custom_outputs())
            .init(),
        LogFormat::Json => {
            let builder = builder.json().flatten_event(true).with_writer(|| PrintableJson);
            match is_etcd {
                true => builder.map_event_format(|inner| EtcdFields(inner.with_level(false))).init(),
                false => builder.init(),
            }
        }
    }
    Ok(())
}

/// A JSON formatter that prepends etcd's log fields, in etcd's order, to kvd's own.
struct EtcdFields(Format<Json>);

impl<S, N> FormatEvent<S, N> for EtcdFields
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        let fields: Value = serde_json::from_str(&line).map_err(|_invalid| fmt::Error)?;
        let (metadata, message) = (event.metadata(), fields["message"].as_str().unwrap_or_default());
        let level = if metadata.name() == FATAL { FATAL } else { etcd_level(*metadata.level()) };
        write!(out, r#"{{"level":"{level}","ts":{},"#, fields["timestamp"])?;
        // Avoid a duplicate key: some events already use `caller` to identify another node.
        if fields.get("caller").is_none() {
            let file = metadata.file().unwrap_or_else(|| metadata.target());
            write!(out, r#""caller":{},"#, json!(format!("{file}:{}", metadata.line().unwrap_or(0))))?;
        }
        write!(out, r#""msg":{},{}"#, json!(message), line.strip_prefix('{').ok_or(fmt::Error)?)
    }
}

/// etcd has no level below `debug`.
const fn etcd_level(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        _ => "debug",
    }
}

/// Formats the message and fields of an event. Control characters are escaped, so that untrusted text cannot forge log
/// lines or inject terminal escape sequences.
struct PrintableFields;

impl<'a> FormatFields<'a> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'a>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

/// Passes lines to the queue. The subscriber writes each event with one call.
struct QueueWriter;

impl Write for QueueWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        log_queue::push(event.to_vec());
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Like [`QueueWriter`], but also escapes the control characters that JSON leaves unescaped.
struct PrintableJson;

impl Write for PrintableJson {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let lines: Vec<_> = text.split('\n').map(printable_json).collect();
        QueueWriter.write_all(lines.join("\n").as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        QueueWriter.flush()
    }
}

/// Validates `--log` and trims whitespace around its directives. Without this check, [`EnvFilter`] would treat a misspelt
/// level as a module name and log nothing.
pub(crate) fn check_filter(filter: &str) -> Result<String, String> {
    let filter = &items(filter.split(',')).join(",");
    for level in filter.split(',').filter(|part| !part.contains('=') && !is_target(part)) {
        level.parse::<LevelFilter>().map_err(|error| error.to_string())?;
    }
    EnvFilter::try_new(filter).map(|_| filter.to_owned()).map_err(|error| error.to_string())
}

/// Whether a filter directive names one of our crates, a module or a span. A bare target enables all levels.
fn is_target(part: &str) -> bool {
    ["raft", "kv"].iter().any(|prefix| part.starts_with(prefix)) || part.contains("::") || part.contains('[')
}
