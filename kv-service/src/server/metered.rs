//! Wraps a socket to count its traffic. Eviction uses the counts to tell busy clients from stalled ones, and `kvctl
//! top` displays them.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use raft_net::connector::BoxStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::service::Client;

pub(super) struct Metered {
    pub(super) stream: BoxStream,
    pub(super) client: Arc<Client>,
}

impl Metered {
    fn count_received(&self, bytes: usize) {
        self.client.memory.record_transfer(bytes);
        self.client.meter.iter().for_each(|meter| meter.count_received(bytes));
    }

    fn count_sent(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.client.memory.set_socket_full(written.is_pending());
        if let Poll::Ready(Ok(bytes)) = written {
            self.client.memory.record_transfer(bytes);
            self.client.meter.iter().for_each(|meter| meter.count_sent(bytes));
        }
        written
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        Pin::new(&mut self.stream)
            .poll_read(context, buf)
            .map_ok(|()| self.count_received(buf.filled().len() - before))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.count_sent(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.count_sent(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.client.memory.set_socket_full(flushed.is_pending());
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
