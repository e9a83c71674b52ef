//! A target in a bucket of S3. The variables `AWS_…` select the endpoint, the region and the credentials.

mod http;

use std::env;
use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::stream::{self, BoxStream, StreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::{Contents, Target};

/// A longer object is sent in parts of this size.
const PART_BYTES: usize = 8 << 20;

/// The time for a request with its repetitions, or for the next part of an answer.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Bucket {
    store: AmazonS3,
    /// Empty, or with a `/` at its end.
    prefix: String,
    /// Runs only during a call.
    runtime: Runtime,
}

impl Bucket {
    pub(super) fn new(name: &str, prefix: &str) -> io::Result<Self> {
        let mut builder = AmazonS3Builder::new();
        for (variable, value) in env::vars_os() {
            let (variable, value) = (variable.to_string_lossy(), value.to_string_lossy());
            // A value from a file often ends with a line break.
            let (setting, value) = (variable.to_ascii_lowercase().parse(), value.trim());
            if let (true, Ok(setting)) = (variable.starts_with("AWS_") && !value.is_empty(), setting) {
                check(&variable, value)?;
                builder = builder.with_config(setting, value);
            }
        }
        // The node repeats a failed step itself, and shows the error meanwhile.
        let retry =
            RetryConfig { max_retries: 3, retry_timeout: Duration::from_secs(10), ..RetryConfig::default() };
        let builder =
            builder.with_bucket_name(name).with_retry(retry).with_http_connector(http::Http::new()?);
        Ok(Self {
            store: builder.build().map_err(convert)?,
            prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
            runtime: Builder::new_current_thread().enable_all().build()?,
        })
    }

    fn path(&self, key: &str) -> Path {
        Path::from(format!("{}{key}", self.prefix))
    }

    fn wait<T>(&self, step: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(async { timeout(STEP_TIMEOUT, step).await })?.map_err(convert)
    }

    fn next<T>(&self, items: &mut BoxStream<'static, object_store::Result<T>>) -> io::Result<Option<T>> {
        self.wait(async { items.next().await.transpose() })
    }
}

/// Refuses a value that cannot be a part of a request. The error never quotes the value, which can be a key.
fn check(variable: &str, value: &str) -> io::Result<()> {
    let is_url =
        |url: hyper::Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none();
    let expected = match variable.contains("ENDPOINT") && !variable.contains("DUALSTACK") {
        true if !value.parse().is_ok_and(is_url) || value.contains('@') => "https://HOST or http://HOST:PORT",
        _ if !value.bytes().all(|byte| matches!(byte, b' '..=b'~')) => "printable ASCII",
        _ => return Ok(()),
    };
    Err(io::Error::new(
        ErrorKind::InvalidInput,
        format!("the variable {variable} is unusable (expected {expected})"),
    ))
}

fn convert(error: object_store::Error) -> io::Error {
    let kind = match error {
        object_store::Error::NotFound { .. } => ErrorKind::NotFound,
        _ => ErrorKind::Other,
    };
    let (mut text, mut source) = (error.to_string(), std::error::Error::source(&error));
    while let Some(cause) = source {
        if !text.contains(&cause.to_string()) {
            text = format!("{text}: {cause}");
        }
        source = cause.source();
    }
    io::Error::new(kind, text.split_whitespace().collect::<Vec<_>>().join(" "))
}

impl Target for Bucket {
    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let (mut listed, mut found) = (self.store.list(Some(&self.path(folder))), Vec::new());
        while let Some(object) = self.next(&mut listed)? {
            found.extend(
                object.location.as_ref().strip_prefix(&self.prefix).map(|key| (key.to_owned(), object.size)),
            );
        }
        Ok(found)
    }

    fn exists(&self, key: &str) -> io::Result<bool> {
        match self.wait(self.store.head(&self.path(key))) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn Read + '_>> {
        let chunks = self.wait(self.store.get(&self.path(key)))?.into_stream();
        Ok(Box::new(Download { bucket: self, chunks, chunk: Bytes::new() }))
    }

    fn create(&self, key: &str, bytes: u64, contents: Contents<'_>) -> io::Result<()> {
        let path = self.path(key);
        if bytes <= PART_BYTES as u64 {
            let mut whole = Vec::with_capacity(bytes as usize);
            contents(&mut whole)?;
            return self.wait(self.store.put(&path, whole.into())).map(drop);
        }
        let mut upload =
            Upload { bucket: self, parts: self.wait(self.store.put_multipart(&path))?, part: Vec::new() };
        let sent = contents(&mut upload)
            .and_then(|()| upload.send())
            .and_then(|()| self.wait(upload.parts.complete()));
        sent.map(drop).inspect_err(|_| _ = self.wait(upload.parts.abort()))
    }

    fn remove(&self, keys: &[&str]) -> io::Result<()> {
        let paths: Vec<_> = keys.iter().map(|key| Ok(self.path(key))).collect();
        let mut removed = self.store.delete_stream(stream::iter(paths).boxed());
        while self.next(&mut removed)?.is_some() {}
        Ok(())
    }
}

struct Download<'a> {
    bucket: &'a Bucket,
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    chunk: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.bucket.next(&mut self.chunks)? else {
                self.chunks = stream::empty().boxed();
                return Ok(0);
            };
            self.chunk = chunk;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

struct Upload<'a> {
    bucket: &'a Bucket,
    parts: Box<dyn MultipartUpload>,
    part: Vec<u8>,
}

impl Upload<'_> {
    fn send(&mut self) -> io::Result<()> {
        let part = std::mem::take(&mut self.part);
        self.bucket.wait(self.parts.put_part(part.into()))
    }
}

impl Write for Upload<'_> {
    /// All parts but the last have the same size, which some servers require.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() == PART_BYTES && !bytes.is_empty() {
            self.send()?;
        }
        let count = bytes.len().min(PART_BYTES - self.part.len());
        self.part.reserve_exact(PART_BYTES - self.part.len());
        self.part.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
