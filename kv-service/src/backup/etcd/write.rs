//! Writes the store as an [etcd database](super).

use std::io::{self, BufWriter, Write};
use std::time::Instant;

use kv_client::command::{KeyMeta, KeyValue, PasswordHash};
use prost::Message;
use raft_core::snapshot::SnapshotView;

use super::bbolt::{Layout, Writer};
use super::{Lease, SUPPLEMENT_BUCKET, access};
use crate::backup::format::Contents;
use crate::protobuf;
use crate::store::Store;
use crate::store::export::{Export, Record};

/// The chunk size of the supplement, the bucket that holds kvd's own state.
const SUPPLEMENT_CHUNK_BYTES: usize = 64 << 10;

/// Returns the contents of a backup in etcd's format. If set, `root_password` overrides the root user's password in etcd.
pub(crate) fn contents(store: &Store, root_password: Option<PasswordHash>) -> io::Result<Contents> {
    let buckets = Buckets { export: Export::new(store), root_password };
    let layout = Layout::compute(&|writer| buckets.fill(writer))?;
    let length = layout.length();
    Ok(Contents::with_length(Box::new(Database { buckets, layout }), length))
}

/// A store that is ready to be written as a database.
struct Database {
    buckets: Buckets,
    layout: Layout,
}

impl SnapshotView for Database {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let began = Instant::now();
        let written = self.layout.write(&|writer| self.buckets.fill(writer), out);
        written.inspect(|()| self.buckets.export.record_save(began.elapsed()))
    }
}

struct Buckets {
    export: Export,
    root_password: Option<PasswordHash>,
}

impl Buckets {
    fn fill(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        self.write_keys(writer)?;
        self.write_meta(writer)?;
        for lease in self.export.store().leases() {
            // Export the full TTL and leave `seconds_left` unset. Unless lease checkpoints are enabled, etcd never
            // clears that field, so every renewal would grant only `seconds_left` instead of the full TTL.
            let etcd_lease = Lease { id: lease.id, seconds: lease.ttl_ms.div_ceil(1000), seconds_left: 0 };
            writer.put(&lease.id.to_be_bytes(), &etcd_lease.encode_to_vec())?;
        }
        writer.end_bucket("lease")?;
        access::write(self.export.store().access(), self.root_password.as_ref(), writer)?;
        for name in ["alarm", "cluster", "members", "members_removed"] {
            writer.end_bucket(name)?;
        }
        self.write_supplement(writer)
    }

    fn write_keys(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        let mut revision = 0;
        let mut sub_revision = 0;
        self.export.visit(|record| {
            if record.revision() != revision {
                revision = record.revision();
                sub_revision = 0;
            }
            let mut key = [b't'; REVISION_KEY_BYTES + 1];
            key[..REVISION_KEY_BYTES].copy_from_slice(&revision_key(revision, sub_revision));
            sub_revision += 1;
            let (key, pair) = match record {
                Record::Put(pair) => (&key[..REVISION_KEY_BYTES], pair),
                Record::Delete { key: deleted, .. } => {
                    let meta = KeyMeta { create_revision: 0, mod_revision: 0, version: 0, lease: 0 };
                    (&key[..], KeyValue { key: deleted, value: &[], meta })
                }
            };
            writer.put_with(key, protobuf::encoded_len(&pair), |out| protobuf::encode(&pair, out))
        })?;
        let newest = self.export.store().stats().revision;
        // `etcdutl` reads the revision from the last record, so append an empty record, as `--bump-revision` does.
        if newest > revision.max(1) {
            writer.put(&revision_key(newest, 0), &[])?;
        }
        writer.end_bucket("key")
    }

    fn write_meta(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        let stats = self.export.store().stats();
        // etcd 3.6.0 to 3.6.4 detect the storage version by this key's presence. No release uses its voters.
        writer.put(b"confState", br#"{"auto_leave":false}"#)?;
        writer.put(b"consistent_index", &stats.applied_index.0.to_be_bytes())?;
        if let oldest @ 2.. = stats.oldest_revision {
            writer.put(b"finishedCompactRev", &revision_key(oldest, 0))?;
            writer.put(b"scheduledCompactRev", &revision_key(oldest, 0))?;
        }
        writer.put(b"term", &1_u64.to_be_bytes())?;
        writer.end_bucket("meta")
    }

    fn write_supplement(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(SUPPLEMENT_CHUNK_BYTES, ChunkWriter { writer, count: 0 });
        self.export.write_without_keys(&mut out)?;
        out.into_inner()?.writer.end_bucket(SUPPLEMENT_BUCKET)
    }
}

const REVISION_KEY_BYTES: usize = 17;

fn revision_key(revision: u64, sub_revision: u64) -> [u8; REVISION_KEY_BYTES] {
    let mut bytes = [b'_'; REVISION_KEY_BYTES];
    bytes[..8].copy_from_slice(&revision.to_be_bytes());
    bytes[9..].copy_from_slice(&sub_revision.to_be_bytes());
    bytes
}

/// A writer that stores each chunk in a bucket as a sequentially numbered record.
struct ChunkWriter<'a, 'w> {
    writer: &'a mut Writer<'w>,
    count: u64,
}

impl Write for ChunkWriter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer.put(&self.count.to_be_bytes(), bytes)?;
        self.count += 1;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_meta_bucket_has_a_conf_state_in_key_order() {
        let mut bytes = Vec::new();
        crate::backup::format::write(&contents(&Store::new(), None).unwrap(), &mut bytes).unwrap();
        assert!(String::from_utf8_lossy(&bytes).contains(r#"confState{"auto_leave":false}consistent_index"#));
    }
}
