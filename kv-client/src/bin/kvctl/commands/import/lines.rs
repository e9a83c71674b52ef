//! Reads key-value pairs from JSON Lines.

use std::collections::VecDeque;

use anyhow::{Context, Result, anyhow, ensure};
use kv_client::internal::input::text::checked;
use tokio::io::{AsyncRead, BufReader};

use super::Pair;
use crate::jsonl::{self, Entry};
use crate::lines::Lines;

/// The maximum line length. Fits the largest value even if JSON escaping expands every byte to six.
const MAX_LINE_BYTES: usize = 64 << 20;

const READ_BUFFER_BYTES: usize = 256 * 1024;

/// Reads key-value pairs from the input, skipping empty lines.
pub(super) struct PairReader {
    lines: Lines<BufReader<Box<dyn AsyncRead + Unpin>>>,
    /// The remaining pairs of the current line.
    parsed: VecDeque<Entry>,
    /// The number of the current line, starting from 1.
    number: u64,
    /// Whether to store a pair with the fields of etcdctl as it is.
    is_literal: bool,
}

impl PairReader {
    pub(super) fn new(input: Box<dyn AsyncRead + Unpin>, is_literal: bool) -> Self {
        Self {
            lines: Lines::new(BufReader::with_capacity(READ_BUFFER_BYTES, input)),
            parsed: VecDeque::new(),
            number: 0,
            is_literal,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Pair>> {
        while self.parsed.is_empty() {
            self.number += 1;
            let number = self.number;
            if !self.read_line().await.with_context(|| format!("line {number}"))? {
                break;
            }
        }
        let Some(entry) = self.parsed.pop_front() else { return Ok(None) };
        ensure!(
            self.is_literal || !entry.has_etcdctl_fields,
            "line {}: the pair has the fields of etcdctl, which writes keys and values in base64: pass the whole output \
             of etcdctl get -w json with --format etcdctl, or name the fields key_b64 and value_b64. To store the text \
             as it is, add --literal",
            self.number
        );
        Ok(Some(Pair { number: self.number, key: entry.key, value: entry.value, is_leased: entry.is_leased }))
    }

    /// Parses the next line. Returns false at the end of the input.
    async fn read_line(&mut self) -> Result<bool> {
        let line = self.lines.next(MAX_LINE_BYTES).await?;
        ensure!(
            line.len() <= MAX_LINE_BYTES,
            "the line is longer than {MAX_LINE_BYTES} bytes, too long for a valid key-value pair"
        );
        let mut rest = line;
        while let Some(entry) = jsonl::next_entry(&mut rest) {
            self.parsed.push_back(entry.map_err(|error| explain_parse_error(line, error))?);
        }
        Ok(!line.is_empty())
    }
}

/// Replaces a parse error with a more helpful one if the input has the wrong encoding or JSON layout.
fn explain_parse_error(line: &[u8], error: jsonl::LineError) -> anyhow::Error {
    match checked(line).map(str::trim) {
        Err(encoding) => encoding.into(),
        Ok(text) if text.starts_with('[') => {
            anyhow!(
                "expected one key-value pair per line, but the input is a JSON array: convert it with jq -c \
                 '.[]'"
            )
        }
        Ok(text) if text.starts_with(r#"{"header":"#) => {
            anyhow!(
                "expected one key-value pair per line, but the input is etcdctl output: add --format etcdctl"
            )
        }
        Ok("{") => {
            anyhow!(
                "expected one key-value pair per line, but the object spans several lines: convert the input \
                 with jq -c ."
            )
        }
        Ok(_) => error.into(),
    }
}
