//! Tests round trips in pieces of every size, and the detection of damage.

use proptest::{collection::vec, prelude::*};

use super::*;
use crate::backend::{Backend, Memory, memory::Contents};

/// Returns the padding that earlier versions appended to saved streams, so that their length was a
/// multiple of 512.
fn padding(stream_bytes: u64) -> Bytes {
    let header = BLOCK_HEADER_BYTES as u64;
    if stream_bytes.is_multiple_of(ALIGNMENT_BYTES) {
        return Bytes::new();
    }
    let total = (stream_bytes + header).next_multiple_of(ALIGNMENT_BYTES) - stream_bytes;
    let zeros = usize::try_from(total - header).expect("less than two alignments");
    let mut out = BytesMut::new();
    put_block(&mut out, KIND_PADDING, &vec![0; zeros]);
    out.freeze()
}

fn contents(pairs: &[(u8, Vec<u8>, Vec<u8>)], index: u64) -> Contents {
    let mut batch = WriteBatch::default();
    for (bucket, key, value) in pairs {
        let bucket = Bucket::ALL[usize::from(*bucket) % Bucket::ALL.len()];
        let key = Bytes::copy_from_slice(key);
        batch.put(bucket, key, Bytes::copy_from_slice(value));
    }
    batch.consistent = EntryId::new(Term::new(3), LogIndex::new(index));
    batch.state_hash = index.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let memory = Memory::default();
    memory.commit(&batch).unwrap();
    memory.contents()
}

fn chunks(contents: &Contents, bytes_max: usize) -> Vec<Bytes> {
    let mut chunks = Vec::new();
    let mut cursor = None;
    loop {
        let (chunk, next) = read_chunk(contents, cursor.as_ref(), bytes_max).unwrap();
        chunks.push(chunk);
        match next {
            None => return chunks,
            Some(next) => cursor = Some(next),
        }
    }
}

fn stream(contents: &Contents) -> Vec<u8> {
    chunks(contents, 100).concat()
}

/// Decodes a whole stream from pieces.
fn decode<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Result<Contents, StreamError> {
    let memory = Memory::default();
    let mut decoder = Decoder::new();
    for piece in pieces {
        decoder.push(piece)?;
        memory.commit(&decoder.take()).unwrap();
    }
    let trailer = decoder.finish()?;
    assert_eq!(memory.contents().extent().unwrap().records, trailer.records);
    Ok(memory.contents())
}

fn sample() -> Contents {
    let pairs: Vec<_> = (0..60_u8)
        .map(|key| (key % 10, vec![key; 1 + usize::from(key)], vec![key; 20]))
        .collect();
    contents(&pairs, 77)
}

fn pairs() -> impl Strategy<Value = Vec<(u8, Vec<u8>, Vec<u8>)>> {
    // A large value repeats a short one, because generating each of its bytes is slow.
    let large = (vec(any::<u8>(), 1..40), 30_000..40_000_usize)
        .prop_map(|(part, length)| part.repeat(length / part.len()));
    let value = prop_oneof![4 => vec(any::<u8>(), 0..40), 1 => large];
    vec((any::<u8>(), vec(any::<u8>(), 1..6), value), 0..30)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Goal: a decoded stream equals the snapshot for every division into chunks and pieces.
    /// Method: random snapshots, chunk sizes and piece sizes.
    #[test]
    fn a_decoded_stream_equals_its_snapshot(
        pairs in pairs(),
        index in 1..9_u64,
        bytes_max in 1..90_000_usize,
        piece in 1..70_000_usize,
    ) {
        let contents = contents(&pairs, index);
        let chunks = chunks(&contents, bytes_max);
        for chunk in &chunks {
            let (batch, _) = decode_chunk(chunk).unwrap();
            let single = batch.writes.values().map(|writes| writes.len()).sum::<usize>() <= 1;
            // The last chunk may exceed the limit by the trailer.
            prop_assert!(single || chunk.len() <= bytes_max + HEADER_BYTES + 2 * 50);
        }
        let whole = chunks.concat();
        prop_assert_eq!(&decode(chunks.iter().map(|chunk| &chunk[..])).unwrap(), &contents);
        prop_assert_eq!(&decode(whole.chunks(piece)).unwrap(), &contents);
        let estimate = bytes_estimate(&contents).unwrap();
        prop_assert!(estimate.abs_diff(whole.len() as u64) <= whole.len() as u64 / 10 + 200);
    }

    /// Goal: random bytes never cause a panic and are never accepted as a snapshot.
    #[test]
    fn random_streams_are_rejected(bytes in vec(any::<u8>(), 0..300), magic in any::<bool>()) {
        let mut bytes = bytes;
        if magic {
            let start = stream(&sample())[..HEADER_BYTES].to_vec();
            bytes.splice(0..0, start);
        }
        prop_assert!(decode([&bytes[..]]).is_err());
        prop_assert!(decode_chunk(&bytes).is_err() || bytes.len() == HEADER_BYTES && magic);
    }
}

/// Goal: every damaged byte is detected. Method: changes each byte of a stream in turn.
#[test]
fn every_damaged_byte_is_detected() {
    let whole = stream(&sample());
    for at in 0..whole.len() {
        for change in [0x01, 0x80, 0xff] {
            let mut damaged = whole.clone();
            damaged[at] ^= change;
            let error = decode([&damaged[..]]).unwrap_err();
            assert!(error.offset <= at as u64, "{error}, changed at {at}");
            assert_eq!(DiskError::from(error).kind, DiskErrorKind::Corrupt);
        }
    }
}

/// Goal: a truncated stream is detected. Method: truncates it at each byte.
#[test]
fn every_truncation_is_detected() {
    let whole = stream(&sample());
    for end in 0..whole.len() {
        assert_eq!(
            decode([&whole[..end]]).unwrap_err().flaw,
            StreamErrorKind::Truncated
        );
    }
}

/// Goal: lost, repeated and swapped chunks are detected.
#[test]
fn lost_or_swapped_chunks_are_detected() {
    let chunks = chunks(&sample(), 200);
    assert!(chunks.len() > 10);
    let slices: Vec<&[u8]> = chunks.iter().map(|chunk| &chunk[..]).collect();
    for at in 0..slices.len() {
        let mut lost = slices.clone();
        lost.remove(at);
        assert!(decode(lost).is_err(), "lost chunk {at}");
        let mut twice = slices.clone();
        twice.insert(at, slices[at]);
        assert!(decode(twice).is_err(), "repeated chunk {at}");
        if at > 0 {
            let mut swapped = slices.clone();
            swapped.swap(at - 1, at);
            assert!(decode(swapped).is_err(), "swapped chunk {at}");
        }
    }
}

/// Goal: a repeated record is rejected even if the trailer counts it twice.
#[test]
fn repeated_record() {
    let contents = contents(&[(0, b"key".to_vec(), b"value".to_vec())], 1);
    let whole = stream(&contents);
    let trailer_at = whole.len() - BLOCK_HEADER_BYTES - TRAILER_BYTES;
    let record = &whole[HEADER_BYTES..trailer_at];
    let mut payload = whole[trailer_at + BLOCK_HEADER_BYTES..].to_vec();
    payload[TRAILER_BYTES - 1] += 1;
    let mut trailer = BytesMut::new();
    put_block(&mut trailer, KIND_TRAILER, &payload);
    let error = decode([&whole[..trailer_at], record, &trailer[..]]).unwrap_err();
    assert_eq!(error.flaw, StreamErrorKind::Order);
}

/// Goal: after an error, every further call returns the same error.
#[test]
fn later_calls_return_the_first_error() {
    let whole = stream(&sample());
    let mut decoder = Decoder::new();
    let error = decoder.push(&whole[1..]).unwrap_err();
    assert_eq!(error.flaw, StreamErrorKind::Magic);
    assert_eq!(decoder.push(&whole), Err(error));
    assert_eq!(decoder.finish(), Err(error));
}

/// Goal: a stream has the lowest format version that supports its content.
#[test]
fn a_stream_has_the_lowest_valid_version() {
    let records = [
        (Bucket::Key, &b"key"[..], VERSION),
        (Bucket::AuthUsers, b"ann", VERSION_WITH_USERS),
        (Bucket::Meta, Bucket::WRITERS_KEY, VERSION_WITH_WRITERS),
    ];
    let mut collected = Vec::new();
    for (bucket, key, version) in records {
        collected.push((bucket.number(), key.to_vec(), b"value".to_vec()));
        let whole = stream(&contents(&collected, 1));
        assert_eq!(read_u32(&whole[8..12]), version);
        assert!(decode([&whole[..]]).is_ok());
    }
}

/// Goal: a stream with a later format version returns a version error.
#[test]
fn later_version() {
    let mut whole = stream(&sample());
    whole[11] = 4;
    let crc = crc32fast::hash(&whole[..12]);
    whole[12..16].copy_from_slice(&crc.to_be_bytes());
    let error = decode([&whole[..]]).unwrap_err();
    assert_eq!(error.flaw, StreamErrorKind::Version(4));
}

/// Goal: a stream of any length can be padded to the alignment, and the decoder skips the padding.
#[test]
fn padded() {
    for stream_bytes in 0..2 * ALIGNMENT_BYTES {
        let padding = padding(stream_bytes);
        assert!((stream_bytes + padding.len() as u64).is_multiple_of(ALIGNMENT_BYTES));
        assert!((padding.len() as u64) < ALIGNMENT_BYTES + BLOCK_HEADER_BYTES as u64);
    }
    let contents = sample();
    let whole = stream(&contents);
    let fill = padding(whole.len() as u64);
    assert_eq!(decode([&whole[..], &fill[..]]).unwrap(), contents);
    assert!(
        decode([&fill[..], &whole[..]]).is_err(),
        "padding comes last"
    );
    assert!(
        decode([&whole[..], &[0; 40][..]]).is_err(),
        "zeros are no block"
    );
}

/// Goal: an empty store can be encoded and decoded.
#[test]
fn empty() {
    let contents = Contents::default();
    assert_eq!(chunks(&contents, 1).len(), 1);
    assert_eq!(decode([&stream(&contents)[..]]).unwrap(), contents);
}

/// Goal: an invalid block length is rejected before memory is allocated for it.
#[test]
fn impossible_length() {
    let mut decoder = Decoder::new();
    decoder.push(&stream(&sample())[..HEADER_BYTES]).unwrap();
    let header = [KIND_RECORDS, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0];
    assert_eq!(
        decoder.push(&header).unwrap_err().flaw,
        StreamErrorKind::Block
    );
}
