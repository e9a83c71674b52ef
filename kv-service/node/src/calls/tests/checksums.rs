//! Corruption of requests and responses in transit.

use std::io::ErrorKind;

use raft_net::PeerStream;
use tokio::io::{AsyncReadExt, DuplexStream, duplex};

use super::wire::{REQUEST_LIMITS, Wire};
use super::*;

/// Returns a wire whose other end belongs to the test.
fn tapped(mut stream: PeerStream) -> (Wire, DuplexStream) {
    let (near, far) = duplex(1024);
    stream.stream = Box::new(near);
    (Wire::new(stream, REQUEST_LIMITS, REQUEST_LIMITS), far)
}

async fn open(calls: &Calls) -> PeerStream {
    calls.peers().open_stream(N2).await.unwrap()
}

async fn encode(stream: PeerStream) -> Vec<u8> {
    let (mut wire, mut far) = tapped(stream);
    wire.push(&7_u8, &Message { head: "h".into(), tail: "123456789".into() }).unwrap();
    wire.flush().await.unwrap();
    let mut bytes = Vec::new();
    far.read_buf(&mut bytes).await.unwrap();
    bytes
}

#[tokio::test(start_paused = true)]
async fn the_head_ends_with_the_checksum_of_the_tail() {
    let (_transports, _streams, calls) = connect();
    assert_eq!(encode(open(&calls).await).await[12..], *b"\x07h\x26\x39\xf4\xcb123456789");
}

#[tokio::test(start_paused = true)]
async fn no_frame_with_a_flipped_bit_is_delivered() {
    let (_transports, _streams, calls) = connect();
    let intact = encode(open(&calls).await).await;
    for bit in 0..8 * intact.len() {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let (mut wire, mut far) = tapped(open(&calls).await);
        far.write_all(&bytes).await.unwrap();
        wire.transfer().await.unwrap();
        match wire.pop::<u8>() {
            Ok(frame) => assert!(
                frame.is_none() && bit < 32,
                "bit {bit}: only a corrupt head length may leave the decoder waiting"
            ),
            Err(error) => assert_eq!(error.kind(), ErrorKind::InvalidData),
        }
    }
}
