//! Reads the output of `etcdctl get -w json`, whose keys and values are in base64.
//!
//! That output is one line of any length, so a thread parses it as a stream.

use std::fmt;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::mem::take;

use anyhow::{Result, anyhow};
use kv_client::browsing::Binary;
use kv_client::input::text::{Decoder, MARK};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// A key and its value. The value is `None` if the input omits all values.
pub(super) type Pair = (Vec<u8>, Option<Vec<u8>>);

/// How many parsed pairs may be queued. Each can be megabytes long.
const BUFFERED_PAIRS: usize = 16;

/// Streams the key-value pairs from every response in the input. The stream ends after the first error.
pub(super) fn stream_pairs(input: impl Read + Send + 'static) -> Receiver<Result<Pair>> {
    let (sender, receiver) = channel(BUFFERED_PAIRS);
    std::thread::spawn(move || {
        let text = Utf8Reader {
            input: BufReader::new(input),
            decoder: Decoder::default(),
            decoded: Cursor::default(),
        };
        let mut json = serde_json::Deserializer::from_reader(BufReader::new(text));
        // Empty input is an error, because etcdctl prints nothing only if it fails.
        loop {
            if let Err(error) = json.deserialize_map(ResponseVisitor(&sender)) {
                _ = sender.blocking_send(Err(anyhow!(
                    "cannot parse the input as the output of etcdctl get -w json: {error}"
                )));
                break;
            }
            if json.end().is_ok() {
                break;
            }
        }
    });
    receiver
}

/// Converts the input to UTF-8 and strips all byte order marks, since concatenated files may contain several.
struct Utf8Reader<R> {
    input: R,
    decoder: Decoder,
    decoded: Cursor<Vec<u8>>,
}

impl<R: BufRead> Utf8Reader<R> {
    /// Decodes the next chunk. An empty result means end of input.
    fn next_chunk(&mut self) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        loop {
            let chunk = self.input.fill_buf()?;
            self.decoder.push(chunk, &mut text)?;
            let length = chunk.len();
            self.input.consume(length);
            while let Some(at) = text.windows(MARK.len()).position(|bytes| bytes == MARK) {
                text.drain(at..at + MARK.len());
            }
            let ends_within_mark = (1..MARK.len()).any(|end| text.ends_with(&MARK[..end]));
            if length == 0 || !(text.is_empty() || ends_within_mark) {
                return Ok(text);
            }
        }
    }
}

impl<R: BufRead> Read for Utf8Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.decoded.fill_buf()?.is_empty() {
            self.decoded = Cursor::new(self.next_chunk()?);
        }
        self.decoded.read(buffer)
    }
}

/// A pair in etcdctl's output, which omits `value` when it is empty.
#[derive(Deserialize)]
struct KeyValue {
    key: Binary,
    value: Option<Binary>,
}

struct ResponseVisitor<'a>(&'a Sender<Result<Pair>>);

impl<'de> Visitor<'de> for ResponseVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with the fields header and kvs")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            match &*name {
                "kvs" => fields.next_value_seed(KvsVisitor(self.0))?,
                "more" => {
                    if fields.next_value()? {
                        say!("warning: this etcdctl output was truncated by --limit, so keys are missing");
                    }
                }
                "header" | "count" => _ = fields.next_value::<IgnoredAny>()?,
                _ => return Err(A::Error::unknown_field(&name, &["header", "kvs", "more", "count"])),
            }
        }
        Ok(())
    }
}

struct KvsVisitor<'a>(&'a Sender<Result<Pair>>);

impl<'de> DeserializeSeed<'de> for KvsVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for KvsVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys and values")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<(), A::Error> {
        let send = |key, value| {
            self.0.blocking_send(Ok((key, value))).map_err(|_closed| A::Error::custom("the import has ended"))
        };
        // A missing `value` field means either an empty value or `--keys-only` output. Hold the keys back until some
        // pair has a value, which rules out `--keys-only`.
        let mut pending_keys = Vec::new();
        let mut has_values = false;
        while let Some(KeyValue { key, value }) = pairs.next_element()? {
            has_values |= value.is_some();
            if has_values {
                take(&mut pending_keys).into_iter().try_for_each(|key| send(key, Some(Vec::new())))?;
                send(key.0, Some(value.map(|value| value.0).unwrap_or_default()))?;
            } else {
                pending_keys.push(key.0);
            }
        }
        if !pending_keys.is_empty() {
            say!(
                "warning: no key has a value, so the input may be from etcdctl get --keys-only. New keys get an \
                 empty value, and existing keys are unchanged"
            );
        }
        pending_keys.into_iter().try_for_each(|key| send(key, None))
    }
}
