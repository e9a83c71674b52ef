//! A TCP relay that delays the traffic between the nodes.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// The maximum number of bytes of one read.
const CHUNK_BYTES: usize = 64 << 10;

/// The number of reads that can be in transit. A full relay stops reading, like a full network buffer.
const CHUNKS: usize = 1024;

/// Relays each connection of `listener` to `target`. Bytes need at least `delay` in each direction.
pub(crate) async fn relay(listener: TcpListener, target: String, delay: Duration) {
    while let Ok((caller, _)) = listener.accept().await {
        // An error closes both connections, so the nodes notice it.
        tokio::spawn(connect(caller, target.clone(), delay));
    }
}

async fn connect(mut caller: TcpStream, target: String, delay: Duration) -> io::Result<()> {
    let mut callee = TcpStream::connect(target).await?;
    caller.set_nodelay(true)?;
    callee.set_nodelay(true)?;
    let ((from_caller, to_caller), (from_callee, to_callee)) = (caller.split(), callee.split());
    tokio::try_join!(copy(from_caller, to_callee, delay), copy(from_callee, to_caller, delay)).map(drop)
}

/// Reads continue while earlier bytes wait, so the delays do not add up.
async fn copy(mut source: ReadHalf<'_>, mut target: WriteHalf<'_>, delay: Duration) -> io::Result<()> {
    let (sender, mut chunks) = mpsc::channel(CHUNKS);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let length = source.read(&mut buffer).await?;
            if length == 0 || sender.send((Instant::now() + delay, buffer[..length].to_vec())).await.is_err()
            {
                return Ok(());
            }
        }
    };
    let write = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            sleep_until(due).await;
            target.write_all(&chunk).await?;
        }
        target.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}
