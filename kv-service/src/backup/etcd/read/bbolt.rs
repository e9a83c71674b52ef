//! Reads a [bbolt database](crate::backup::etcd::bbolt).
//!
//! Invariant (bounded walk): even in a corrupt file, a tree walk never reads or returns more bytes than the file size. It
//! keeps only the pages on one root-to-leaf path in memory.

use std::fs::File;
use std::os::unix::fs::FileExt;

use crate::backup::etcd::bbolt::{
    BRANCH, ELEMENT_BYTES, HEADER_BYTES, INITIAL_TXID, LEAF, MAGIC, VERSION, checksum,
};
use crate::backup::format::ReadError;

const BUCKET_HEADER_BYTES: usize = 16;
const META_BYTES: usize = 80;

/// Maximum tree depth. Every branch has at least two children, so no valid tree can exceed it.
const MAX_LEVELS: usize = 64;

/// Receives a key and its value.
type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), ReadError>;

/// Whether the file starts with a bbolt header.
pub(in crate::backup) fn is_database(file: &File) -> bool {
    let mut start = [0; HEADER_BYTES + 4];
    file.read_exact_at(&mut start, 0).is_ok() && start[..8] == [0; 8] && start.ends_with(&MAGIC.to_le_bytes())
}

/// The ID of the last committed transaction. bbolt does not reuse that transaction's pages until a later one commits.
pub(in crate::backup) fn last_commit(file: &File) -> Option<u64> {
    Meta::newest(file).map(|meta| meta.transaction)
}

/// Decodes the `N`-byte integer at offset `at`. The caller must check the length of `bytes`.
fn read_uint<const N: usize>(bytes: &[u8], at: usize) -> u64 {
    let mut wide = [0; 8];
    wide[..N].copy_from_slice(&bytes[at..at + N]);
    u64::from_le_bytes(wide)
}

#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    fn read(file: &File, offset: u64) -> Option<Self> {
        let mut page = [0; META_BYTES];
        file.read_exact_at(&mut page, offset).ok()?;
        let [magic, version, page_bytes] = [16, 20, 24].map(|at| read_uint::<4>(&page, at));
        let [root, pages, transaction, sum] = [32, 56, 64, 72].map(|at| read_uint::<8>(&page, at));
        let is_valid = (magic, version, sum)
            == (MAGIC.into(), VERSION.into(), checksum(&page[HEADER_BYTES..72]))
            && page_sizes().any(|size| size == page_bytes)
            && [0, page_bytes].contains(&offset);
        is_valid.then_some(Self { page_bytes, root, pages, transaction })
    }

    /// Returns the valid meta page with the newest transaction.
    fn newest(file: &File) -> Option<Self> {
        let first = Self::read(file, 0);
        let second = match first {
            Some(first) => Self::read(file, first.page_bytes),
            None => page_sizes().find_map(|size| Self::read(file, size)),
        };
        second.into_iter().chain(first).max_by_key(|meta| meta.transaction)
    }
}

fn page_sizes() -> impl Iterator<Item = u64> {
    (10..=16).map(|bits| 1 << bits)
}

pub(super) struct Database<'a> {
    file: &'a File,
    meta: Meta,
}

impl<'a> Database<'a> {
    /// Opens the newest complete transaction of a file with `length` bytes.
    pub(super) fn open(file: &'a File, length: u64) -> Result<Self, ReadError> {
        let meta = Meta::newest(file)
            .ok_or_else(|| ReadError::Corrupt("both meta pages are truncated or invalid".to_owned()))?;
        let expected = meta.pages.saturating_mul(meta.page_bytes);
        if length < expected {
            return Err(ReadError::Corrupt(format!(
                "the file is truncated after {length} bytes (expected at least {expected})"
            )));
        }
        Ok(Self { file, meta })
    }

    /// Whether bbolt has never committed to this file. Always false for a database that etcd has used.
    pub(super) fn is_unchanged(file: &File) -> bool {
        Meta::newest(file).is_some_and(|meta| meta.transaction <= INITIAL_TXID)
    }

    /// Like `is_unchanged`, but also requires `bucket` to exist. Tolerates truncation after the bucket list.
    pub(super) fn is_unchanged_with(file: &'a File, length: u64, bucket: &str) -> bool {
        Meta::newest(file).filter(|meta| meta.transaction <= INITIAL_TXID).is_some_and(|meta| {
            let meta = Meta { pages: meta.pages.min(length / meta.page_bytes), ..meta };
            Self { file, meta }.find(bucket).is_ok_and(|entry| !entry.is_empty())
        })
    }

    /// Looks up `bucket` in the bucket list. Returns an empty vector if it does not exist.
    fn find(&self, bucket: &str) -> Result<Vec<u8>, ReadError> {
        let mut entry = Vec::new();
        let mut find = |name: &[u8], value: &[u8]| {
            if name == bucket.as_bytes() {
                entry = value.to_vec();
            }
            Ok(())
        };
        self.walk("the list of buckets", &mut find).visit_page(self.meta.root, 0, &mut Vec::new())?;
        Ok(entry)
    }

    /// Passes the keys and values of a bucket to `visit`, in ascending order.
    pub(super) fn scan(
        &self,
        bucket: &str,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        let entry = self.find(bucket)?;
        let Some((head, inline)) = entry.split_at_checked(BUCKET_HEADER_BYTES) else {
            return Err(ReadError::Corrupt(format!(
                "the database has no bucket \"{bucket}\", so it is not a valid etcd 3 snapshot"
            )));
        };
        let tree_name = format!("bucket \"{bucket}\"");
        let mut walk = self.walk(&tree_name, &mut visit);
        // A root page of 0 marks an inline bucket.
        match read_uint::<8>(head, 0) {
            0 => walk.visit_elements(0, inline, 0),
            root => walk.visit_page(root, 0, &mut Vec::new()),
        }
    }

    fn walk<'w>(&'w self, tree_name: &'w str, visit: Visit<'w>) -> Walk<'w> {
        Walk { database: self, tree_name, visit, pages_left: self.meta.pages, last_key: Vec::new() }
    }
}

/// One pass over a tree.
struct Walk<'a> {
    database: &'a Database<'a>,
    tree_name: &'a str,
    visit: Visit<'a>,
    pages_left: u64,
    last_key: Vec<u8>,
}

impl Walk<'_> {
    fn corrupt(&self, id: u64, problem: &str) -> ReadError {
        ReadError::Corrupt(format!("{}, page {id}: {problem}", self.tree_name))
    }

    /// Reads a page into `buffer`, and visits everything below it.
    fn visit_page(&mut self, id: u64, level: usize, buffer: &mut Vec<u8>) -> Result<(), ReadError> {
        let Database { file, meta: Meta { page_bytes, pages, .. } } = *self.database;
        if !(2..pages).contains(&id) {
            return Err(self.corrupt(
                id,
                &format!("the page ID is out of range (must be at least 2 and less than {pages})"),
            ));
        }
        buffer.resize(page_bytes as usize, 0);
        file.read_exact_at(buffer, id * page_bytes).map_err(ReadError::Io)?;
        let count = 1 + read_uint::<4>(buffer, 12);
        if read_uint::<8>(buffer, 0) != id || count > pages - id {
            return Err(self.corrupt(id, "the page header has an invalid ID or length"));
        }
        if count > self.pages_left || level > MAX_LEVELS {
            return Err(self.corrupt(id, "the tree contains a page more than once"));
        }
        self.pages_left -= count;
        buffer.resize((count * page_bytes) as usize, 0);
        file.read_exact_at(&mut buffer[page_bytes as usize..], (id + 1) * page_bytes)
            .map_err(ReadError::Io)?;
        self.visit_elements(id, buffer, level)
    }

    fn visit_elements(&mut self, id: u64, page: &[u8], level: usize) -> Result<(), ReadError> {
        let end = page
            .get(..HEADER_BYTES)
            .map(|head| HEADER_BYTES + read_uint::<2>(head, 10) as usize * ELEMENT_BYTES);
        let end = end.filter(|end| *end <= page.len());
        let end = end.ok_or_else(|| self.corrupt(id, "the page is too short for its elements"))?;
        let mut elements = (HEADER_BYTES..end).step_by(ELEMENT_BYTES);
        match read_uint::<2>(page, 8) as u16 {
            BRANCH => {
                let mut buffer = Vec::new();
                elements
                    .try_for_each(|at| self.visit_page(read_uint::<8>(page, at + 8), level + 1, &mut buffer))
            }
            LEAF => elements
                .try_fold(end as u64, |previous_end, at| self.visit_leaf_element(id, page, at, previous_end))
                .map(drop),
            kind => Err(self.corrupt(id, &format!("invalid page type {kind} (expected a branch or a leaf)"))),
        }
    }

    /// Visits the element at `at`, whose key must not start before `previous_end`. Returns the end of its value.
    fn visit_leaf_element(
        &mut self,
        id: u64,
        page: &[u8],
        at: usize,
        previous_end: u64,
    ) -> Result<u64, ReadError> {
        let [offset, key_bytes, value_bytes] = [4, 8, 12].map(|field| read_uint::<4>(page, at + field));
        let start = at as u64 + offset;
        let end = start + key_bytes + value_bytes;
        if start < previous_end || end > page.len() as u64 {
            return Err(
                self.corrupt(id, "an element overlaps the previous data or extends past the end of the page")
            );
        }
        let (key, value) = page[start as usize..end as usize].split_at(key_bytes as usize);
        if key <= &self.last_key[..] {
            return Err(self.corrupt(id, "its keys are out of order"));
        }
        key.clone_into(&mut self.last_key);
        match (self.visit)(key, value) {
            Err(ReadError::Corrupt(problem)) => Err(self.corrupt(id, &problem)),
            visited => visited.map(|()| end),
        }
    }
}
