//! Decompresses a gRPC request incrementally, so that other calls can run between steps.

use std::io::{self, Write};

use bytes::Bytes;
use flate2::write::MultiGzDecoder;

use super::errors::too_many_requests;
use super::status::{Code, Status};
use crate::limits::{GZIP_DECODER_COST_BYTES, GZIP_STEP_INPUT_BYTES, GZIP_STEP_OUTPUT_BYTES};
use crate::service::Share;

/// The gzip magic number. `[RFC 1952 §2.3.1]`
const MAGIC: [u8; 2] = [0x1f, 0x8b];

/// A partly decompressed request.
pub(super) struct Gunzip {
    /// Set only between steps. A small request is decompressed in one step, so it never keeps a decoder allocated while
    /// other calls run.
    decoder: Option<Box<MultiGzDecoder<Vec<u8>>>>,
    /// The number of compressed bytes consumed so far.
    position: usize,
    message: Option<Bytes>,
    max_bytes: usize,
    memory: Share,
}

impl Gunzip {
    pub(super) const fn new(max_bytes: usize, memory: Share) -> Self {
        Self { decoder: None, position: 0, message: None, max_bytes, memory }
    }

    /// Decompresses the next chunk, and returns the request once it is complete. Pass the entire `input` on every call.
    pub(super) fn step(&mut self, input: &[u8]) -> Result<Option<Bytes>, Status> {
        if self.message.is_some() {
            return Ok(self.message.clone());
        }
        if !input.starts_with(&MAGIC) {
            let text = "the request uses an unknown compression format: use gzip or no compression";
            return Err(Status::new(Code::Unimplemented, text));
        }
        let mut decoder = self.decoder.take().unwrap_or_else(|| Box::new(MultiGzDecoder::new(Vec::new())));
        let (end, output_limit) = (
            input.len().min(self.position + GZIP_STEP_INPUT_BYTES),
            decoder.get_ref().len() + GZIP_STEP_OUTPUT_BYTES,
        );
        while self.position < end && decoder.get_ref().len() < output_limit {
            match decoder.write(&input[self.position..end]).map_err(corrupt)? {
                0 => return Err(corrupt(io::ErrorKind::InvalidData.into())),
                consumed => self.position += consumed,
            }
        }
        if self.position < input.len() {
            self.reserve(decoder.get_ref().len(), GZIP_DECODER_COST_BYTES)?;
            self.decoder = Some(decoder);
            return Ok(None);
        }
        let message = decoder.finish().map_err(corrupt)?;
        self.reserve(message.len(), 0)?;
        self.message = Some(message.into_boxed_slice().into());
        Ok(self.message.clone())
    }

    fn reserve(&mut self, length: usize, overhead: usize) -> Result<(), Status> {
        if length > self.max_bytes {
            let text = format!("the decompressed request is too large (maximum {} bytes)", self.max_bytes);
            return Err(Status::new(Code::ResourceExhausted, text));
        }
        self.memory.try_resize(length + overhead).then_some(()).ok_or_else(too_many_requests)
    }
}

fn corrupt(error: io::Error) -> Status {
    Status::new(Code::Internal, format!("cannot decompress the request: {error}"))
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;
    use crate::service::{Budget, Use};

    fn gzip(data: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap()
    }

    fn gunzip(input: &[u8], max_bytes: usize) -> Result<Bytes, Code> {
        let mut gunzip = Gunzip::new(max_bytes, Share::none());
        loop {
            if let Some(message) = gunzip.step(input).map_err(|status| status.code)? {
                return Ok(message);
            }
        }
    }

    #[test]
    fn the_size_limit_is_exact_across_gzip_members() {
        let data: Vec<_> = (0..20_000_u32).flat_map(u32::to_le_bytes).collect();
        let input = gzip(&data).repeat(2);
        assert_eq!(gunzip(&input, 160_000).unwrap(), data.repeat(2));
        assert_eq!(gunzip(&input, 159_999), Err(Code::ResourceExhausted));
    }

    #[test]
    fn truncated_or_corrupt_input_never_yields_wrong_data() {
        let input = gzip(b"some request");
        for at in 0..input.len() {
            assert!(gunzip(&input[..at], 100).is_err(), "{at}");
            let mut changed = input.clone();
            changed[at] ^= 4;
            assert!(gunzip(&changed, 100).ok().is_none_or(|message| message == "some request"), "{at}");
        }
    }

    #[test]
    fn the_output_grows_in_steps_within_the_budget() {
        let (budget, input) = (Budget::new(1 << 20), gzip(&vec![0; 2 << 20]));
        let mut gunzip = Gunzip::new(usize::MAX, budget.open_account().charge(Use::Arriving, 0));
        assert_eq!(gunzip.step(&input), Ok(None));
        assert!(
            (GZIP_DECODER_COST_BYTES..GZIP_DECODER_COST_BYTES + 3 * GZIP_STEP_OUTPUT_BYTES)
                .contains(&budget.used())
        );
        assert_eq!((0..100).find_map(|_| gunzip.step(&input).err()), Some(too_many_requests()));
        drop(gunzip);
        assert_eq!(budget.used(), 0);
    }
}
