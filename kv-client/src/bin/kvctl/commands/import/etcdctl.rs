//! Reads the output of `etcdctl get -w json`, whose keys and values are in base64.
//!
//! That output is one line of any length, so a thread parses it as a stream.

use std::fmt;
use std::io::{BufReader, Read};

use anyhow::{Result, anyhow};
use kv_client::browsing::Binary;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use tokio::sync::mpsc::{Receiver, Sender, channel};

type Pair = (Vec<u8>, Vec<u8>);

/// The pairs that wait for their puts. Each can have megabytes.
const BUFFERED_PAIRS: usize = 16;

/// Returns the pairs of all responses in the input. An error is the last item.
pub(super) fn pairs(input: impl Read + Send + 'static) -> Receiver<Result<Pair>> {
    let (sender, receiver) = channel(BUFFERED_PAIRS);
    std::thread::spawn(move || {
        let mut json = serde_json::Deserializer::from_reader(BufReader::new(input));
        // Empty input is an error, because etcdctl prints nothing only if it fails.
        loop {
            if let Err(error) = json.deserialize_map(Response(&sender)) {
                _ = sender.blocking_send(Err(anyhow!("not the output of etcdctl get -w json: {error}")));
                break;
            }
            if json.end().is_ok() {
                break;
            }
        }
    });
    receiver
}

/// etcdctl leaves out an empty value.
#[derive(Deserialize)]
struct KeyValue {
    key: Binary,
    value: Option<Binary>,
}

struct Response<'a>(&'a Sender<Result<Pair>>);

impl<'de> Visitor<'de> for Response<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with the fields header and kvs")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            match &*name {
                "kvs" => fields.next_value_seed(KeyValues(self.0))?,
                "more" => {
                    if fields.next_value()? {
                        eprintln!("warning: --limit has cut this output of etcdctl, so it lacks keys");
                    }
                }
                "header" | "count" => _ = fields.next_value::<IgnoredAny>()?,
                _ => return Err(A::Error::unknown_field(&name, &["header", "kvs", "more", "count"])),
            }
        }
        Ok(())
    }
}

struct KeyValues<'a>(&'a Sender<Result<Pair>>);

impl<'de> DeserializeSeed<'de> for KeyValues<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for KeyValues<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys and values")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<(), A::Error> {
        let mut count = 0_u64;
        let mut values = 0;
        while let Some(KeyValue { key, value }) = pairs.next_element()? {
            count += 1;
            values += u64::from(value.is_some());
            let pair = (key.0, value.map(|value| value.0).unwrap_or_default());
            self.0.blocking_send(Ok(pair)).map_err(|_closed| A::Error::custom("the import has ended"))?;
        }
        if count > 0 && values == 0 {
            eprintln!(
                "warning: no key has a value, as with etcdctl get --keys-only, so all get an empty one"
            );
        }
        Ok(())
    }
}
