//! The client side of the handshake: exchanges preambles and hello messages with a node.

use bytes::BytesMut;
use raft_net::frame::{FrameDecoder, WriteBuffer};
use raft_net::preamble::{PREAMBLE_BYTES, Preamble};
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::driver::Incoming;
use super::{FRAME_LIMITS, LONG_REPLY_LIMITS};
use crate::error::Problem;
use crate::protocol::{PREAMBLE, ServerHello, Welcome, decode_head, encode_head};
use raft_net::connector::BoxStream;

/// Sends the client's hello. Returns the node's hello and the bytes that were read after it.
pub(super) async fn exchange_hellos(
    stream: &mut BoxStream,
    hello: &(impl Serialize + Sync),
) -> Result<(Welcome, Incoming), Problem> {
    let mut out = WriteBuffer::new(FRAME_LIMITS);
    out.push_raw(&PREAMBLE);
    out.push(&encode_head(hello), []).expect("a hello is far below the limits");
    stream.write_all_buf(&mut out).await.map_err(Problem::from_io)?;
    stream.flush().await.map_err(Problem::from_io)?;

    let mut preamble = [0; PREAMBLE_BYTES];
    stream.read_exact(&mut preamble).await.map_err(Problem::from_io)?;
    // These bytes start a TLS alert, which a TLS server sends to a plaintext client. `[RFC 8446 §5.1]`
    if let [0x15, 0x03, ..] = preamble {
        return Err(Problem::NeedsTls);
    }
    Preamble::Client.check(preamble).map_err(Problem::Preamble)?;
    let mut incoming = Incoming { decoder: FrameDecoder::new(FRAME_LIMITS), buffer: BytesMut::new() };
    loop {
        if let Some(frame) = incoming.next_frame()? {
            return match decode_head(&frame.head).map_err(Problem::Head)? {
                ServerHello::Welcome(welcome) => {
                    incoming.decoder.set_limits(LONG_REPLY_LIMITS);
                    Ok((welcome, incoming))
                }
                ServerHello::Refused(refusal) => Err(Problem::HelloRefused(refusal)),
            };
        }
        incoming.reserve_if_full();
        if stream.read_buf(&mut incoming.buffer).await.map_err(Problem::from_io)? == 0 {
            return Err(Problem::Closed);
        }
    }
}
