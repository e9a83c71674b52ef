//! A backup target in an S3 bucket. The `AWS_…` environment variables select the endpoint, region and credentials.

mod env_vars;
mod error_response;
mod http;
mod listing;
mod proxy;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::stream::{self, BoxStream, StreamExt};
use object_store::aws::{AmazonS3, Checksum};
use object_store::path::Path;
use object_store::{
    BackoffConfig, GetOptions, GetRange, MultipartUpload, ObjectStore, ObjectStoreExt, PutPayloadMut,
    RetryConfig,
};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::{Contents, Target, child_directory};
use crate::config::time::Time;
use env_vars::EnvVars;
use http::Http;

/// The smallest part size for multipart uploads. Objects up to this size are sent in one request.
const MIN_PART_BYTES: usize = 8 << 20;

/// S3 accepts 10,000 parts. The remainder covers data that compression makes slightly larger.
const MAX_PLANNED_PARTS: u64 = 9_900;

/// The timeout for a request including its retries, or for the next chunk of a response.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

const RESTORE_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

const PARALLEL_REMOVALS: usize = 16;

/// A download fails after this many attempts to resume without progress.
const MAX_RESUMES: u32 = 3;

/// Substrings of the error codes that mean "out of space".
const STORAGE_FULL_CODES: [&str; 3] = ["QuotaExceeded", "StorageFull", "Insufficient Storage"];

pub(super) struct Bucket {
    store: AmazonS3,
    /// A second client that adds upload checksums. Object Lock requires them, but GCS and R2 reject some kinds.
    checksum_store: AmazonS3,
    needs_checksums: AtomicBool,
    http: Http,
    /// Either empty or ends with `/`.
    prefix: String,
    /// Driven only while a request is in progress. `None` only during drop.
    runtime: Option<Runtime>,
}

pub(super) fn warnings() -> Vec<String> {
    EnvVars::from_env().warnings()
}

impl Bucket {
    pub(super) fn new(name: &str, prefix: &str, long_retries: bool) -> io::Result<Self> {
        let variables = EnvVars::from_env();
        let backoff = BackoffConfig { max_backoff: Duration::from_secs(3), ..BackoffConfig::default() };
        let retry = match long_retries {
            true => RetryConfig { backoff, max_retries: 1000, retry_timeout: RESTORE_RETRY_TIMEOUT },
            // Fail fast: a node has its own retry loop, and reports the error between attempts.
            false => RetryConfig { backoff, max_retries: 3, retry_timeout: Duration::from_secs(10) },
        };
        let http = Http::new(&variables)?;
        let builder = variables
            .builder()?
            .with_bucket_name(name)
            .with_disable_bulk_delete(true)
            .with_retry(retry)
            .with_http_connector(http.clone());
        Ok(Self {
            checksum_store: builder
                .clone()
                .with_checksum_algorithm(Checksum::SHA256)
                .build()
                .map_err(to_io_error)?,
            store: builder.build().map_err(to_io_error)?,
            needs_checksums: false.into(),
            http,
            prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
            runtime: Some(Builder::new_current_thread().enable_all().build()?),
        })
    }

    fn path(&self, key: &str) -> Path {
        Path::from(format!("{}{key}", self.prefix))
    }

    fn block_on<T>(&self, step: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let runtime = self.runtime.as_ref().expect("the bucket is not dropped");
        runtime.block_on(async { timeout(STEP_TIMEOUT, step).await })?.map_err(to_io_error)
    }

    fn next_item<T>(&self, items: &mut BoxStream<'static, object_store::Result<T>>) -> io::Result<Option<T>> {
        self.block_on(async { items.next().await.transpose() })
    }

    fn upload(&self, store: &AmazonS3, path: &Path, length: u64, contents: Contents<'_>) -> io::Result<()> {
        let mut upload = Upload::new(self, store, path, length);
        let sent = contents(&mut upload).and_then(|()| upload.finish());
        if let Some(parts) = upload.parts.as_mut().filter(|_| sent.is_err()) {
            _ = self.block_on(parts.abort());
        }
        sent
    }
}

impl Drop for Bucket {
    /// Shuts the runtime down in the background, because the bucket may be dropped in an async task, which must not
    /// block.
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

fn to_io_error(error: object_store::Error) -> io::Error {
    let mut text = error.to_string();
    let mut source = std::error::Error::source(&error);
    while let Some(cause) = source {
        if !text.contains(&cause.to_string()) {
            text = format!("{text}: {cause}");
        }
        source = cause.source();
    }
    let kind = match error {
        object_store::Error::NotFound { .. } if !text.contains("NoSuchBucket") => ErrorKind::NotFound,
        _ if STORAGE_FULL_CODES.iter().any(|code| text.contains(code)) => ErrorKind::StorageFull,
        _ => ErrorKind::Other,
    };
    let text = EnvVars::from_env().hide_missing_token_files(text);
    io::Error::new(kind, text.split_whitespace().collect::<Vec<_>>().join(" "))
}

impl Target for Bucket {
    fn list(&self, directory: &str, after: &str) -> io::Result<Vec<(String, u64)>> {
        let directory = self.path(directory);
        let mut listed = match after {
            "" => self.store.list(Some(&directory)),
            _ => self.store.list_with_offset(Some(&directory), &self.path(after)),
        };
        let mut objects = Vec::new();
        while let Some(object) = self.next_item(&mut listed)? {
            objects.extend(
                object.location.as_ref().strip_prefix(&self.prefix).map(|key| (key.to_owned(), object.size)),
            );
        }
        Ok(objects)
    }

    fn directories(&self, directory: &str) -> io::Result<BTreeSet<String>> {
        let listed = self.block_on(self.store.list_with_delimiter(Some(&self.path(directory))))?;
        let prefixes = listed.common_prefixes.iter().map(|prefix| format!("{prefix}/"));
        // A server that ignores the delimiter returns the objects instead.
        let keys = prefixes.chain(listed.objects.iter().map(|object| object.location.to_string()));
        Ok(keys.filter_map(|key| child_directory(directory, key.strip_prefix(&self.prefix)?)).collect())
    }

    fn exists(&self, key: &str) -> io::Result<bool> {
        match self.block_on(self.store.head(&self.path(key))) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn Read + '_>> {
        let path = self.path(key);
        let response = self.block_on(self.store.get(&path))?;
        let length = response.meta.size;
        Ok(Box::new(Download {
            bucket: self,
            path,
            length,
            received: 0,
            chunks: response.into_stream(),
            chunk: Bytes::new(),
        }))
    }

    fn create(&self, key: &str, length: u64, contents: Contents<'_>) -> io::Result<()> {
        let path = self.path(key);
        if self.needs_checksums.load(Ordering::Relaxed) {
            return self.upload(&self.checksum_store, &path, length, contents);
        }
        let requires_checksum = |error: &io::Error| {
            let text = error.to_string().to_ascii_lowercase();
            text.contains("400 bad request") && (text.contains("checksum") || text.contains("md5"))
        };
        match self.upload(&self.store, &path, length, contents) {
            Err(error) if requires_checksum(&error) => {
                self.needs_checksums.store(true, Ordering::Relaxed);
                // A streamed full backup cannot be resent, and fails with `UnexpectedEof`. In that case, return the
                // first error; the node retries the whole step.
                let retry = self.upload(&self.checksum_store, &path, length, contents);
                retry.map_err(|retry_error| {
                    if retry_error.kind() == ErrorKind::UnexpectedEof { error } else { retry_error }
                })
            }
            result => result,
        }
    }

    /// The length only determines the part size, so an estimate is enough.
    fn create_compressed(
        &self,
        key: &str,
        uncompressed_bytes: u64,
        contents: Contents<'_>,
    ) -> io::Result<()> {
        self.create(key, uncompressed_bytes, contents)
    }

    /// Deletes each object with a separate request, because GCS does not support bulk delete.
    fn remove(&self, keys: &[&str]) -> io::Result<()> {
        for group in keys.chunks(PARALLEL_REMOVALS) {
            let remove = async |key: &&str| match self.store.delete(&self.path(key)).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                removed => removed,
            };
            self.block_on(futures_util::future::try_join_all(group.iter().map(remove)))?;
        }
        Ok(())
    }

    fn now_ms(&self) -> io::Result<Option<u64>> {
        self.http.take_date();
        // A HEAD request costs a tenth of a listing.
        let probed = self.exists("probe");
        // The response has an HTTP Date header even if the request was rejected for clock skew. The header is truncated
        // to whole seconds, so add 500 ms.
        match self.http.take_date() {
            Some(date) => Ok(Some(Time::from_system_time(date).0 + 500)),
            None => probed.map(|_| None),
        }
    }
}

/// A download that resumes after an interruption. `object_store` can also resume a download, but only until its retry
/// timeout has passed.
struct Download<'a> {
    bucket: &'a Bucket,
    path: Path,
    length: u64,
    received: u64,
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    chunk: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut resumes = 0;
        while self.chunk.is_empty() && self.received < self.length {
            let next = self.bucket.next_item(&mut self.chunks);
            match next.and_then(|chunk| chunk.ok_or_else(|| io::Error::other("the download ended early"))) {
                Ok(chunk) => {
                    self.received += chunk.len() as u64;
                    self.chunk = chunk;
                }
                Err(error) => {
                    self.chunks = stream::empty().boxed();
                    resumes += 1;
                    if resumes > MAX_RESUMES {
                        return Err(error);
                    }
                    let range = Some(GetRange::Bounded(self.received..self.length));
                    let rest =
                        self.bucket.store.get_opts(&self.path, GetOptions { range, ..GetOptions::default() });
                    self.chunks = self.bucket.block_on(rest)?.into_stream();
                }
            }
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

/// Becomes a multipart upload once the object outgrows one part.
struct Upload<'a> {
    bucket: &'a Bucket,
    store: &'a AmazonS3,
    path: &'a Path,
    parts: Option<Box<dyn MultipartUpload>>,
    part: PutPayloadMut,
    part_bytes: usize,
}

impl<'a> Upload<'a> {
    /// Starts an upload of at most about `length` bytes, or of a small object if `length` is 0.
    fn new(bucket: &'a Bucket, store: &'a AmazonS3, path: &'a Path, length: u64) -> Self {
        let part_bytes = MIN_PART_BYTES.max(length.div_ceil(MAX_PLANNED_PARTS) as usize);
        Self { bucket, store, path, parts: None, part: PutPayloadMut::new(), part_bytes }
    }

    fn send_part(&mut self) -> io::Result<()> {
        let parts = match &mut self.parts {
            Some(parts) => parts,
            None => self.parts.insert(self.bucket.block_on(self.store.put_multipart(self.path))?),
        };
        self.bucket.block_on(parts.put_part(std::mem::take(&mut self.part).freeze()))
    }

    fn finish(&mut self) -> io::Result<()> {
        let last = std::mem::take(&mut self.part).freeze();
        let Some(parts) = &mut self.parts else {
            return self.bucket.block_on(self.store.put(self.path, last)).map(drop);
        };
        self.bucket.block_on(parts.put_part(last))?;
        self.bucket.block_on(parts.complete()).map(drop)
    }
}

impl Write for Upload<'_> {
    /// All parts but the last have the same size, which some servers require.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.content_length() == self.part_bytes && !bytes.is_empty() {
            self.send_part()?;
        }
        let count = bytes.len().min(self.part_bytes - self.part.content_length());
        self.part.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use async_trait::async_trait;
    use object_store::{PutPayload, PutResult, UploadPart};

    use super::*;

    /// Reports the size of each part instead of sending it.
    #[derive(Debug)]
    struct PartSizes(Sender<u64>);

    #[async_trait]
    impl MultipartUpload for PartSizes {
        fn put_part(&mut self, data: PutPayload) -> UploadPart {
            self.0.send(data.content_length() as u64).unwrap();
            Box::pin(async { Ok(()) })
        }

        async fn complete(&mut self) -> object_store::Result<PutResult> {
            unreachable!("the test does not finish its upload")
        }

        async fn abort(&mut self) -> object_store::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn an_object_of_any_size_fits_into_ten_thousand_equal_parts() {
        let bucket = Bucket::new("bucket", "", false).unwrap();
        let path = bucket.path("full");
        for length in [0, 20 << 30, 80 << 30, 200 << 30] {
            let (sender, sizes) = channel();
            let mut upload = Upload::new(&bucket, &bucket.store, &path, length);
            upload.parts = Some(Box::new(PartSizes(sender)));
            upload.write_all(&vec![0; 48 << 20]).unwrap();
            let size = sizes.try_recv().unwrap();
            assert_eq!(sizes.try_recv(), Ok(size));
            // zstd adds at most 1/256 to data that it cannot compress.
            assert!(10_000 * size > length + length / 256, "{length}");
            assert_eq!(size == 8 << 20, length <= 20 << 30);
        }
    }
}
