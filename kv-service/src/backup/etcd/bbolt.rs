//! Writes a database for bbolt, etcd's storage engine: named *buckets*, each a B+ tree of pages.
//!
//! ```text
//! page            id u64 | kind u16 | element count u16 | overflow pages u32 | elements | their keys and values
//! meta (0 and 1)  page header | magic u32 | version u32 | page size u32 | flags u32 | root page u64
//!                 | sequence u64 | free list u64 | pages u64 | transaction u64 | FNV-1a u64
//! branch element  offset u32 | key length u32 | child page u64
//! leaf element    flags u32 | offset u32 | key length u32 | value length u32
//! bucket          root page u64 | sequence u64 | a leaf page, if the root page is 0
//! ```
//! All numbers are little-endian. An offset counts from the start of its element.
//!
//! The file starts with the meta pages and the bucket list, which point to later pages. Writing therefore takes two
//! passes: the first computes the page numbers, and the second emits the file. Each pass holds only the current leaf and
//! the first key of every other leaf in memory.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::mem;

use smallvec::SmallVec;

pub(crate) const MAGIC: u32 = 0xED0C_DAED;
pub(crate) const VERSION: u32 = 2;

pub(crate) const HEADER_BYTES: usize = 16;
pub(crate) const ELEMENT_BYTES: usize = 16;

pub(crate) const BRANCH: u16 = 1;
pub(crate) const LEAF: u16 = 2;
const META: u16 = 4;

/// The transaction id of a newly written database. bbolt increments it on every change.
pub(crate) const INITIAL_TXID: u64 = 1;

/// The flag of a leaf element whose value is a bucket.
const BUCKET: u32 = 1;

/// A sentinel free list page id, which tells bbolt to scan for free pages.
const NO_FREE_LIST: u64 = u64::MAX;

const PAGE_BYTES: usize = 4096;

/// The page with the list of buckets.
const ROOT: u64 = 2;

/// The maximum branch fan-out, chosen so that a branch of revision keys fits in one page.
const MAX_CHILDREN: usize = 112;

/// A leaf keeps growing into overflow pages until its padding is at most `1 / PADDING_DIVISOR` of its contents.
const PADDING_DIVISOR: usize = 8;

pub(crate) fn checksum(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// A callback that adds all buckets to a database. It runs once per pass, and must add the same records each time.
pub(super) type Fill<'a> = &'a dyn Fn(&mut Writer<'_>) -> io::Result<()>;

/// The result of the first pass.
pub(super) struct Layout {
    roots: BTreeMap<&'static str, u64>,
    pages: u64,
}

impl Layout {
    pub(super) fn compute(fill: Fill<'_>) -> io::Result<Self> {
        Self::run_pass(fill, None)
    }

    /// The length of the database in bytes.
    pub(super) const fn length(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    pub(super) fn write(&self, fill: Fill<'_>, out: &mut dyn Write) -> io::Result<()> {
        // Write meta pages 0 and 1. Each uses its page id as its transaction id.
        for id in 0..=INITIAL_TXID {
            let mut page = header(id, META, 0, 1);
            page.extend([MAGIC, VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).as_flattened());
            page.extend([ROOT, 0, NO_FREE_LIST, self.pages, id].map(u64::to_le_bytes).as_flattened());
            page.extend(checksum(&page[HEADER_BYTES..]).to_le_bytes());
            page.resize(PAGE_BYTES, 0);
            out.write_all(&page)?;
        }
        let mut list = Node::default();
        for (name, root) in &self.roots {
            let bucket = [*root, 0].map(u64::to_le_bytes);
            list.push(name.as_bytes(), Content::Value { flags: BUCKET }, size_of_val(&bucket));
            list.data.extend_from_slice(bucket.as_flattened());
        }
        assert_eq!(list.pages(), 1, "the list of buckets must fit into one page");
        list.write(ROOT, LEAF, out)?;
        assert_eq!(
            Self::run_pass(fill, Some(out))?.roots,
            self.roots,
            "both passes must add the same records"
        );
        Ok(())
    }

    fn run_pass(fill: Fill<'_>, out: Option<&mut dyn Write>) -> io::Result<Self> {
        let layout = Self { roots: BTreeMap::new(), pages: ROOT + 1 };
        let mut writer = Writer { out, layout, node: Node::default(), written: Vec::new() };
        fill(&mut writer)?;
        Ok(writer.layout)
    }
}

/// Writes the buckets one after the other: first the leaves, then each level of branches.
pub(super) struct Writer<'a> {
    /// `None` in the first pass, which needs only the lengths of the values.
    out: Option<&'a mut dyn Write>,
    layout: Layout,
    node: Node,
    /// The first key and the page of each node of the current level.
    written: Vec<(SmallVec<u8, 24>, u64)>,
}

impl Writer<'_> {
    /// Adds a record to the current bucket. The keys must ascend, and must not be empty.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.put_with(key, value.len(), |out| out.extend_from_slice(value))
    }

    /// Like [`put`](Self::put), for a value of `length` bytes that `encode` appends.
    pub(super) fn put_with(
        &mut self,
        key: &[u8],
        length: usize,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> io::Result<()> {
        let used = self.node.bytes();
        let unused = used.next_multiple_of(PAGE_BYTES) - used;
        if ELEMENT_BYTES + key.len() + length > unused && unused <= used / PADDING_DIVISOR {
            self.end_node(LEAF)?;
        }
        self.node.push(key, Content::Value { flags: 0 }, length);
        if self.out.is_some() {
            encode(&mut self.node.data);
        }
        Ok(())
    }

    /// Finishes the current bucket under this name.
    pub(super) fn end_bucket(&mut self, name: &'static str) -> io::Result<()> {
        self.end_node(LEAF)?;
        loop {
            let children = mem::take(&mut self.written);
            if let [(_, root)] = children[..] {
                self.layout.roots.insert(name, root);
                return Ok(());
            }
            // Spread the children evenly, because bbolt panics when it rebalances a branch with only one child.
            let branches = children.len().div_ceil(MAX_CHILDREN);
            let start = |branch| children.len() * branch / branches;
            for branch in 0..branches {
                for (key, page) in &children[start(branch)..start(branch + 1)] {
                    self.node.push(key, Content::Child(*page), 0);
                }
                self.end_node(BRANCH)?;
            }
        }
    }

    fn end_node(&mut self, kind: u16) -> io::Result<()> {
        let id = self.layout.pages;
        let key_bytes = self.node.elements.first().map_or(0, |first| first.key_bytes);
        self.written.push((SmallVec::from(&self.node.data[..key_bytes]), id));
        self.layout.pages += self.node.pages() as u64;
        if let Some(out) = &mut self.out {
            self.node.write(id, kind, out)?;
        }
        self.node.clear();
        Ok(())
    }
}

/// A leaf or a branch that is not written yet.
#[derive(Default)]
struct Node {
    elements: Vec<Element>,
    /// The keys and values of the elements.
    data: Vec<u8>,
    /// The length of the keys and values, including values that the first pass has left out of `data`.
    data_bytes: usize,
}

struct Element {
    key_bytes: usize,
    value_bytes: usize,
    content: Content,
}

#[derive(Clone, Copy)]
enum Content {
    Value { flags: u32 },
    Child(u64),
}

impl Node {
    const fn bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data_bytes
    }

    const fn pages(&self) -> usize {
        self.bytes().div_ceil(PAGE_BYTES)
    }

    /// Adds an element. The caller then appends its value to `data`.
    fn push(&mut self, key: &[u8], content: Content, value_bytes: usize) {
        self.elements.push(Element { key_bytes: key.len(), value_bytes, content });
        self.data.extend_from_slice(key);
        self.data_bytes += key.len() + value_bytes;
    }

    fn clear(&mut self) {
        self.elements.clear();
        self.data.clear();
        self.data_bytes = 0;
    }

    /// Writes the node, starting at page `id`.
    fn write(&mut self, id: u64, kind: u16, out: &mut dyn Write) -> io::Result<()> {
        assert_eq!(self.data.len(), self.data_bytes, "each value must have its stated length");
        let pages = self.pages();
        let mut head = header(id, kind, self.elements.len(), pages);
        let mut offset = self.elements.len() * ELEMENT_BYTES;
        for &Element { key_bytes, value_bytes, content } in &self.elements {
            match content {
                Content::Value { flags } => {
                    head.extend(flags.to_le_bytes());
                    head.extend([offset, key_bytes, value_bytes].map(encode_len).as_flattened());
                }
                Content::Child(page) => {
                    head.extend([offset, key_bytes].map(encode_len).as_flattened());
                    head.extend(page.to_le_bytes());
                }
            }
            offset = offset + key_bytes + value_bytes - ELEMENT_BYTES;
        }
        self.data.resize(pages * PAGE_BYTES - head.len(), 0);
        out.write_all(&head)?;
        out.write_all(&self.data)
    }
}

fn header(id: u64, kind: u16, elements: usize, pages: usize) -> Vec<u8> {
    let count = u16::try_from(elements).expect("a node has fewer than 65,536 elements");
    let mut header = Vec::with_capacity(HEADER_BYTES + elements * ELEMENT_BYTES);
    header.extend(id.to_le_bytes());
    header.extend([kind, count].map(u16::to_le_bytes).as_flattened());
    header.extend(encode_len(pages - 1));
    header
}

fn encode_len(len: usize) -> [u8; 4] {
    u32::try_from(len).expect("a record is far below 4 GiB").to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes `records` records, each with a value of length `value_bytes`. Returns the kind and element count of each
    /// tree node.
    fn nodes(records: usize, value_bytes: usize) -> Vec<(u16, u16)> {
        let fill = |writer: &mut Writer<'_>| {
            let value = vec![7; value_bytes];
            (0..records).try_for_each(|number| writer.put(&number.to_be_bytes(), &value))?;
            writer.end_bucket("bucket")
        };
        let (layout, mut file) = (Layout::compute(&fill).unwrap(), Vec::new());
        layout.write(&fill, &mut file).unwrap();
        assert_eq!(file.len() as u64, layout.length());
        assert!(
            file.len() < (records * (value_bytes + 24)) / 6 * 7 + 5 * PAGE_BYTES,
            "the pages must have little padding"
        );
        let (mut nodes, mut rest) = (Vec::new(), &file[3 * PAGE_BYTES..]);
        while !rest.is_empty() {
            let [kind, elements, overflow] =
                [8, 10, 12].map(|at| u16::from_le_bytes([rest[at], rest[at + 1]]));
            nodes.push((kind, elements));
            rest = &rest[(usize::from(overflow) + 1) * PAGE_BYTES..];
        }
        nodes
    }

    #[test]
    fn each_branch_has_at_least_two_children() {
        assert_eq!(nodes(0, 0), [(LEAF, 0)]);
        assert_eq!(nodes(2, 4000), [(LEAF, 1), (LEAF, 1), (BRANCH, 2)]);
        let leaves = MAX_CHILDREN + 1;
        assert_eq!(nodes(leaves, 4000)[leaves..], [(BRANCH, 56), (BRANCH, 57), (BRANCH, 2)]);
    }

    #[test]
    fn pages_have_little_padding_for_any_record_size() {
        for value_bytes in [0, 100, 1400, 2100, 4100, 9000] {
            let leaves = nodes(200, value_bytes).into_iter().filter(|(kind, _)| *kind == LEAF);
            assert_eq!(leaves.map(|(_, elements)| elements).sum::<u16>(), 200);
        }
    }
}
