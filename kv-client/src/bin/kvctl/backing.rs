//! The backing storage of an undo plan, or of an import from a pipe: a file, or memory.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use memmap2::MmapMut;

const BLOCK_BYTES: usize = 1 << 20;

pub(crate) enum Backing {
    File(File),
    /// Blocks of anonymous memory that can be freed individually. An in-memory file would be counted towards the memory
    /// use of a kvd node in the same container. To free memory, that node would compact the history that the undo is
    /// still reading.
    Memory(RefCell<Vec<Option<MmapMut>>>),
}

impl Backing {
    pub(crate) fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let blocks = match self {
            Self::File(file) => return file.read_exact_at(buffer, offset),
            Self::Memory(blocks) => blocks.borrow(),
        };
        let mut done = 0;
        while done < buffer.len() {
            let position = offset as usize + done;
            let block = blocks.get(position / BLOCK_BYTES).and_then(Option::as_ref);
            let mut rest = &block.ok_or(io::ErrorKind::UnexpectedEof)?[position % BLOCK_BYTES..];
            done += io::Read::read(&mut rest, &mut buffer[done..])?;
        }
        Ok(())
    }

    /// Writes `bytes` at `offset`, which must not exceed the current length.
    pub(crate) fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut blocks = match self {
            Self::File(file) => return file.write_all_at(bytes, offset),
            Self::Memory(blocks) => blocks.borrow_mut(),
        };
        let mut done = 0;
        while done < bytes.len() {
            let position = offset as usize + done;
            if position / BLOCK_BYTES == blocks.len() {
                blocks.push(Some(MmapMut::map_anon(BLOCK_BYTES)?));
            }
            let block = blocks[position / BLOCK_BYTES].as_mut();
            let mut rest = &mut block.ok_or(io::ErrorKind::WriteZero)?[position % BLOCK_BYTES..];
            done += io::Write::write(&mut rest, &bytes[done..])?;
        }
        Ok(())
    }

    /// Frees the memory blocks before `offset`. Does nothing for a file.
    pub(crate) fn release_before(&self, offset: u64) {
        if let Self::Memory(blocks) = self {
            let mut blocks = blocks.borrow_mut();
            blocks[..offset as usize / BLOCK_BYTES].iter_mut().rev().map_while(Option::take).for_each(drop);
        }
    }
}
