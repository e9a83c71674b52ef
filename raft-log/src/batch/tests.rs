use std::assert_matches;

use raft_core::BlockBuilder;

use super::*;
use crate::page::PAGE;

const LOCATION: Location = Location { node_id: NodeId::new(7).unwrap(), segment: 3, offset: 8192, salt: 0 };

fn block(first: u64, payloads: &[&[u8]]) -> Block {
    let mut builder = BlockBuilder::new();
    payloads.iter().for_each(|payload| builder.push(EntryKind::Normal, &[payload]));
    builder.finish(LogIndex(first), Term(2)).unwrap()
}

fn draft() -> Draft {
    let blocks = vec![block(5, &[b"one", b"", b"three"]), block(8, &[&[9; 5000]])];
    let base = EntryId::new(Term(1), LogIndex(4));
    Draft { kind: BatchKind::Truncate, sealed: false, base, prev_term_end: Some(EntryId::ZERO), blocks }
}

fn encoded() -> (BatchHeader, Vec<u8>) {
    let mut bytes = vec![0xEE; PAGE];
    let header = draft().encode(LOCATION, Link { sequence: 12, previous_crc: 0xABCD }, 11, &mut bytes);
    (header, bytes.split_off(PAGE))
}

fn read(bytes: &[u8], location: Location) -> Result<(BatchHeader, Vec<BatchBlock>), BatchFault> {
    let header = BatchHeader::read(bytes.first_chunk().unwrap(), location, bytes.len() as u64)?;
    let blocks = header.blocks(&bytes[HEADER_BYTES..][..header.table_bytes as usize])?;
    Ok((header, blocks))
}

#[test]
fn a_batch_takes_whole_pages_and_its_blocks_are_read_back() {
    let (header, bytes) = encoded();
    assert_eq!((bytes.len(), header.disk_bytes()), (2 * PAGE, 2 * PAGE as u64));
    assert_eq!(draft().disk_bytes(), header.disk_bytes());
    let (decoded, blocks) = read(&bytes, LOCATION).unwrap();
    assert_eq!(decoded, header);
    assert_eq!(
        (decoded.sequence, decoded.durable, decoded.previous_crc, decoded.prev_term_distance),
        (12, 11, 0xABCD, (1, 4))
    );
    assert_eq!(draft().prev_term_end_after_batch(), Some(draft().base));
    for (found, block) in blocks.iter().zip(draft().blocks) {
        assert_eq!((&found.header, found.last_id()), (&block.header(), block.last_id()));
        let table = &bytes[HEADER_BYTES..][found.table.clone()];
        assert_eq!(table, &block.table()[..]);
        let start = header.payload_offset() as usize;
        let payload = &bytes[start + found.payload.start as usize..start + found.payload.end as usize];
        assert_eq!(payload, &block.payload()[..]);
    }
}

#[test]
fn batch_checksums_cover_the_header_and_table_but_not_the_payloads() {
    let (header, bytes) = encoded();
    let covered = header.payload_offset() as usize;
    for bit in 0..covered * 8 {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let fault = read(&bytes, LOCATION).unwrap_err();
        assert!(!fault.has_valid_checksums(), "bit {bit}: {fault}");
    }
    let mut bytes = bytes;
    bytes[covered..].fill(0x55);
    assert_eq!(
        read(&bytes, LOCATION).unwrap().0,
        header,
        "the header stays readable when payloads are corrupt"
    );
}

#[test]
fn a_batch_at_another_location_is_invalid() {
    let (_, bytes) = encoded();
    let elsewhere = [
        Location { node_id: NodeId::new(8).unwrap(), ..LOCATION },
        Location { segment: 4, ..LOCATION },
        Location { offset: 4096, ..LOCATION },
        Location { salt: 1, ..LOCATION },
    ];
    for location in elsewhere {
        assert_matches!(read(&bytes, location), Err(BatchFault::HeaderChecksum { .. }), "{location:?}");
    }
}

#[test]
fn a_batch_links_to_the_one_before_it() {
    let (header, _) = encoded();
    header.check_link(Link { sequence: 12, previous_crc: 0xABCD }).unwrap();
    let other = header.check_link(Link { sequence: 13, previous_crc: 0xABCD });
    assert_eq!(other, Err(BatchFault::Sequence { found: 12, expected: 13 }));
    let other = header.check_link(Link { sequence: 12, previous_crc: 1 });
    assert_eq!(other, Err(BatchFault::Previous { found: 0xABCD, expected: 1 }));
    assert_eq!(header.next_link(), Link { sequence: 13, previous_crc: header.crc });
}

#[test]
fn only_zeros_count_as_blank() {
    let mut bytes = [0; HEADER_BYTES];
    assert_eq!(BatchHeader::read(&bytes, LOCATION, 4096), Err(BatchFault::Blank));
    bytes[HEADER_BYTES - 1] = 1;
    assert_matches!(BatchHeader::read(&bytes, LOCATION, 4096), Err(BatchFault::Magic { found: 0, .. }));
}

#[test]
fn a_batch_longer_than_its_segment_is_refused() {
    let (_, bytes) = encoded();
    let read = |remaining| BatchHeader::read(bytes.first_chunk().unwrap(), LOCATION, remaining);
    let used = HEADER_BYTES as u64 + draft().table_bytes() as u64 + draft().payload_bytes() as u64;
    assert!(read(used).is_ok());
    assert_eq!(read(used - 1), Err(BatchFault::Length { found: used, room: used - 1 }));
}

#[test]
fn an_unknown_kind_or_flag_is_not_a_torn_write() {
    let (header, _) = encoded();
    for (at, kind, flags) in [(64, 6, 0), (64, 0, 0), (65, BatchKind::Truncate as u8, 2)] {
        let mut bytes = [0; HEADER_BYTES];
        header.write(LOCATION, &mut bytes);
        bytes[at] = if at == 64 { kind } else { flags };
        let crc = LOCATION.header_crc(&bytes);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        let fault = BatchHeader::read(&bytes, LOCATION, 1 << 20).unwrap_err();
        assert_eq!(fault, BatchFault::Kind { kind, flags });
        assert!(fault.has_valid_checksums());
    }
}
