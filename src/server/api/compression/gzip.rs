//! Compresses and decompresses a message with gzip (RFC 1952) in slices.

use std::{
    cell::RefCell,
    io::{self, BufRead, Read},
};

use bytes::{Buf, Bytes, BytesMut};
use fated_core::kernel::limits::COMPRESSION_SLICE_BYTES;
use fated_http2::framing::{COMPRESSED, PREFIX_BYTES, UNCOMPRESSED, encode_prefix};
use flate2::{Compress, Compression, Crc, FlushCompress, Status as Progress, bufread::GzDecoder};
use tonic::Status;

/// Number of gzip members that one slice of a message may begin. Messages usually have a single
/// one.
const MEMBERS_PER_SLICE: usize = 16;
/// Compressed bytes that one slice may consume. Empty deflate blocks produce no output, and this
/// many bytes of them take about 20 ms.
pub(super) const SLICE_INPUT_BYTES: usize = 8 * 1024;
/// Number of idle compressors kept per thread. Each takes 300 KiB, which is expensive to allocate
/// for a short message.
const POOL_SIZE_MAX: usize = 2;
/// Estimated memory of a decoder with its window.
const DECODER_BYTES: usize = 48 * 1024;
/// Header for deflate without file name, time and operating system.
const GZIP_HEAD: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// Minimum buffer space in bytes for the output of a compressor.
const OUTPUT_BYTES_MIN: usize = 256;

thread_local! {
    static COMPRESSOR_POOL: RefCell<Vec<Compress>> = const { RefCell::new(Vec::new()) };
}

/// Compressed input that fails with `WouldBlock` at the end of a slice, where the decoder resumes.
struct SlicedInput {
    bytes: Bytes,
    /// Number of bytes that the current slice may still consume.
    allowance: usize,
}

impl BufRead for SlicedInput {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.allowance == 0 && !self.bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(&self.bytes[..self.allowance.min(self.bytes.len())])
    }

    fn consume(&mut self, count: usize) {
        self.bytes.advance(count);
        self.allowance -= count;
    }
}

impl Read for SlicedInput {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(into)?;
        self.consume(count);
        Ok(count)
    }
}

/// A message that is being decompressed.
pub(super) struct Decompressor {
    /// `None` only while switching to the next member.
    member: Option<GzDecoder<SlicedInput>>,
    is_first: bool,
    /// Decompressed part of the message, with space for its prefix.
    out: BytesMut,
    bytes_max: usize,
}

impl Decompressor {
    pub fn new(compressed: Bytes, bytes_max: usize) -> Self {
        let mut out = BytesMut::new();
        out.resize(PREFIX_BYTES, 0);
        Self {
            member: Some(GzDecoder::new(SlicedInput {
                bytes: compressed,
                allowance: SLICE_INPUT_BYTES,
            })),
            is_first: true,
            out,
            bytes_max,
        }
    }

    /// Returns the estimated memory in bytes after the next slice.
    pub fn memory_bytes(&self) -> usize {
        DECODER_BYTES + self.out.capacity() + COMPRESSION_SLICE_BYTES
    }

    /// Decompresses the next slice. Returns the message with its prefix once it is complete.
    pub fn process_slice(&mut self) -> Result<Option<Bytes>, Status> {
        let mut filled = self.out.len();
        // One byte more than allowed shows that the message is too long.
        let end = (filled + COMPRESSION_SLICE_BYTES).min(PREFIX_BYTES + self.bytes_max + 1);
        self.out.resize(end, 0);
        let member = self.member.as_mut().expect("the decoder is set");
        member.get_mut().allowance = SLICE_INPUT_BYTES;
        let mut members = 0;
        while filled < end && members < MEMBERS_PER_SLICE {
            let member = self.member.as_mut().expect("the decoder is set");
            let in_header = self.is_first && member.header().is_none();
            match member.read(&mut self.out[filled..]) {
                Ok(0) => {
                    let rest = self.member.take().expect("the decoder is set").into_inner();
                    let at_end = rest.bytes.is_empty();
                    self.member = Some(GzDecoder::new(rest));
                    if at_end {
                        self.out.truncate(filled);
                        let prefix = encode_prefix(UNCOMPRESSED, filled - PREFIX_BYTES);
                        self.out[..PREFIX_BYTES].copy_from_slice(&prefix);
                        return Ok(Some(self.out.split().freeze()));
                    }
                    self.is_first = false;
                    members += 1;
                }
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(corruption_status(&error, in_header)),
            }
        }
        self.out.truncate(filled);
        if filled > PREFIX_BYTES + self.bytes_max {
            let limit = self.bytes_max;
            let text =
                format!("grpc: received message after decompression larger than max {limit}");
            return Err(Status::resource_exhausted(text));
        }
        Ok(None)
    }
}

/// Returns the status for damaged data, with the text of Go's gzip library.
fn corruption_status(error: &io::Error, in_header: bool) -> Status {
    let text = error.to_string();
    let reason = if error.kind() == io::ErrorKind::UnexpectedEof {
        "unexpected EOF"
    } else if text.contains("checksum") {
        "gzip: invalid checksum"
    } else if text.contains("header") {
        "gzip: invalid header"
    } else {
        "flate: corrupt input"
    };
    Status::internal(match in_header {
        true => format!("grpc: failed to decompress the message: {reason}"),
        false => format!("grpc: failed to read decompressed data: {reason}"),
    })
}

/// A message that is being compressed.
pub(super) struct Compressor {
    /// `None` only during drop.
    compress: Option<Compress>,
    crc: Crc,
    /// Compressed part of the message, with space for its prefix.
    out: Vec<u8>,
}

impl Compressor {
    pub fn new() -> Self {
        let pool = COMPRESSOR_POOL.with_borrow_mut(Vec::pop);
        let mut out = vec![0; PREFIX_BYTES];
        out.extend_from_slice(&GZIP_HEAD);
        Self {
            compress: Some(pool.unwrap_or_else(|| Compress::new(Compression::fast(), false))),
            crc: Crc::new(),
            out,
        }
    }

    /// Compresses the next bytes of the message.
    pub fn put(&mut self, bytes: &[u8]) {
        self.crc.update(bytes);
        self.deflate(bytes, FlushCompress::None);
    }

    /// Returns the compressed message with its prefix.
    pub fn finish(mut self) -> Vec<u8> {
        self.deflate(&[], FlushCompress::Finish);
        self.out.extend_from_slice(&self.crc.sum().to_le_bytes());
        self.out.extend_from_slice(&self.crc.amount().to_le_bytes());
        let length = self.out.len() - PREFIX_BYTES;
        self.out[..PREFIX_BYTES].copy_from_slice(&encode_prefix(COMPRESSED, length));
        std::mem::take(&mut self.out)
    }

    fn deflate(&mut self, mut bytes: &[u8], flush: FlushCompress) {
        let compress = self
            .compress
            .as_mut()
            .expect("the compressor is set until drop");
        loop {
            self.out.reserve(OUTPUT_BYTES_MIN.max(bytes.len() / 2));
            let before = compress.total_in();
            let progress = compress.compress_vec(bytes, &mut self.out, flush);
            let progress = progress.expect("compression in memory cannot fail");
            let taken =
                usize::try_from(compress.total_in() - before).expect("bounded by the input");
            bytes = &bytes[taken..];
            let done = match flush {
                FlushCompress::Finish => progress == Progress::StreamEnd,
                _ => bytes.is_empty() && self.out.len() < self.out.capacity(),
            };
            if done {
                return;
            }
        }
    }
}

impl Drop for Compressor {
    fn drop(&mut self) {
        let Some(mut compress) = self.compress.take() else {
            return;
        };
        COMPRESSOR_POOL.with_borrow_mut(|pool| {
            if pool.len() < POOL_SIZE_MAX {
                compress.reset();
                pool.push(compress);
            }
        });
    }
}
