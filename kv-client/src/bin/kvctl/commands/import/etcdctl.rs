//! Reads the output of `etcdctl get -w json`, whose keys and values are in base64.
//!
//! That output is one line of any length, so a thread parses it as a stream.

use std::fmt;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use anyhow::{Context, Result, ensure};
use kv_client::internal::browsing::Binary;
use kv_client::internal::input::text::Decoder;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::Pair;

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
            at_eof: false,
        };
        if let Err(error) = read_responses(text, &sender) {
            _ = sender.blocking_send(Err(error));
        }
    });
    receiver
}

/// Fails if a response lacks keys or values. The pages of one range pass, if each continues the previous one.
fn read_responses(text: impl Read, sender: &Sender<Result<Pair>>) -> Result<()> {
    const TRUNCATED: &str = "etcdctl's --limit has cut off some keys: dump them without --limit, or add all later pages \
        in order and from the same --rev";
    let mut json = serde_json::Deserializer::from_reader(BufReader::new(text));
    let mut earlier_pairs = 0;
    let mut missing = None;
    // Empty input is an error, because etcdctl prints nothing only if it fails.
    loop {
        let mut response = Response {
            sender,
            earlier_pairs,
            pairs: 0,
            has_values: false,
            has_empty_value: false,
            more: false,
            count: 0,
        };
        json.deserialize_map(&mut response)
            .context("cannot parse the input as the output of etcdctl get -w json")?;
        ensure!(missing.is_none_or(|missing| missing == response.count), TRUNCATED);
        ensure!(
            response.has_values || !response.has_empty_value,
            "no key of a response has a value, as with etcdctl get --keys-only: dump the values too. If they really \
             are empty, convert the input with jq -c '.kvs[] | {{key_b64: .key, value_b64: (.value // \"\"), lease}}'"
        );
        missing = response.more.then(|| response.count.saturating_sub(response.pairs));
        earlier_pairs += response.pairs;
        if json.end().is_ok() {
            ensure!(missing.is_none(), TRUNCATED);
            return Ok(());
        }
    }
}

/// Converts the input to UTF-8 and strips all byte order marks, since concatenated files may contain several.
struct Utf8Reader<R> {
    input: R,
    decoder: Decoder,
    decoded: Cursor<String>,
    at_eof: bool,
}

impl<R: BufRead> Read for Utf8Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() && !self.at_eof {
            let chunk = self.input.fill_buf()?;
            let length = chunk.len();
            self.at_eof = length == 0;
            let mut text = String::new();
            self.decoder.push(chunk, &mut text)?;
            self.input.consume(length);
            self.decoded = Cursor::new(text.replace('\u{feff}', ""));
        }
        self.decoded.read(buffer)
    }
}

/// A pair in etcdctl's output, which omits an empty `value` and a `lease` of 0.
#[derive(Deserialize)]
struct KeyValue {
    key: Binary,
    value: Option<Binary>,
    #[serde(default)]
    lease: i64,
}

/// The response that is being parsed.
struct Response<'a> {
    sender: &'a Sender<Result<Pair>>,
    /// The number of pairs in the earlier responses.
    earlier_pairs: u64,
    pairs: u64,
    has_values: bool,
    /// Whether a key without a lease has no value. Leased keys are skipped, and those of a lock have none.
    has_empty_value: bool,
    more: bool,
    /// The number of keys in the range, including those beyond `--limit`.
    count: u64,
}

impl<'de> Visitor<'de> for &mut Response<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with the fields header and kvs")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            match &*name {
                "kvs" => fields.next_value_seed(KvsVisitor(self))?,
                "more" => self.more = fields.next_value()?,
                "count" => self.count = fields.next_value()?,
                "header" => _ = fields.next_value::<IgnoredAny>()?,
                _ => return Err(A::Error::unknown_field(&name, &["header", "kvs", "more", "count"])),
            }
        }
        Ok(())
    }
}

struct KvsVisitor<'a, 'b>(&'a mut Response<'b>);

impl<'de> DeserializeSeed<'de> for KvsVisitor<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for KvsVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys and values")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<(), A::Error> {
        let Self(response) = self;
        while let Some(KeyValue { key, value, lease }) = pairs.next_element()? {
            response.pairs += 1;
            response.has_values |= value.is_some();
            let pair = Pair {
                number: response.earlier_pairs + response.pairs,
                key: key.0,
                value: value.map(|value| value.0).unwrap_or_default(),
                is_leased: lease != 0,
            };
            response.has_empty_value |= !pair.is_leased && pair.value.is_empty();
            response
                .sender
                .blocking_send(Ok(pair))
                .map_err(|_closed| A::Error::custom("the import has ended"))?;
        }
        Ok(())
    }
}
