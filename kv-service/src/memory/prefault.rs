//! Touches memory on another thread, shortly before a snapshot load allocates it.
//!
//! The kernel clears each page at its first use, which can take longer than decoding the data that fills it. A second thread
//! therefore touches large blocks, and the load frees one whenever it has read as many bytes. The allocator then reuses the
//! block's pages.
//!
//! Invariant (optional): this only saves time. The load never waits for a block, and holds none unless memory is ample.

use std::hint::black_box;
use std::io::{self, Read};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use super::Memory;
use super::system::HUGE_PAGE_BYTES;

/// mimalloc returns a block of 32 MiB to the kernel at once, and reuses only part of a much smaller one.
const BLOCK_BYTES: usize = 31 << 20;

const BLOCKS_AHEAD: usize = 2;

const PAGE_BYTES: usize = 4096;

/// Wraps the input of a load that allocates about as much as it reads.
pub(crate) struct Prefaulting<'a, R> {
    input: R,
    memory: &'a Memory,
    /// The bytes read since the last block was freed.
    bytes_read: usize,
    toucher: Option<Toucher>,
}

/// The channels to a thread, which ends when they are dropped.
struct Toucher {
    untouched: Sender<Vec<u8>>,
    touched: Receiver<Vec<u8>>,
}

impl<'a, R> Prefaulting<'a, R> {
    pub(crate) const fn new(input: R, memory: &'a Memory) -> Self {
        Self { input, memory, bytes_read: 0, toucher: None }
    }

    fn advance(&mut self) {
        if self.memory.spare() < HUGE_PAGE_BYTES {
            self.toucher = None;
        } else {
            self.toucher.get_or_insert_with(Toucher::spawn).free_a_block();
        }
    }
}

impl<R: Read> Read for Prefaulting<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.bytes_read += count;
        if self.bytes_read >= BLOCK_BYTES {
            self.bytes_read = 0;
            self.advance();
        }
        Ok(count)
    }
}

impl Toucher {
    fn spawn() -> Self {
        let (untouched, requests) = channel::<Vec<u8>>();
        let (results, touched) = channel();
        let touch = move || {
            for mut block in requests {
                for byte in block.spare_capacity_mut().iter_mut().step_by(PAGE_BYTES) {
                    byte.write(0);
                }
                drop(results.send(black_box(block)));
            }
        };
        // If the thread cannot start, no block ever arrives.
        drop(thread::Builder::new().name("kv-prefault".into()).spawn(touch));
        let toucher = Self { untouched, touched };
        for _ in 0..BLOCKS_AHEAD {
            toucher.request_a_block();
        }
        toucher
    }

    fn request_a_block(&self) {
        drop(self.untouched.send(Vec::with_capacity(BLOCK_BYTES)));
    }

    fn free_a_block(&self) {
        if let Ok(block) = self.touched.try_recv() {
            // Allocate first, or the new block would take the pages of the freed one.
            self.request_a_block();
            drop(block);
        }
    }
}
