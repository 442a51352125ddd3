//! Tests with compressed requests: the messages that services receive, and the responses to the
//! clients.

use std::{
    convert::Infallible,
    io::{Read, Write},
};

use bytes::{BufMut, Bytes, BytesMut};
use fated_core::kernel::limits::{COMPRESSED_ANSWER_BYTES_MAX, COMPRESSION_SLICE_BYTES};
use fated_http2::framing::{COMPRESSED, PREFIX_BYTES, UNCOMPRESSED};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use futures_util::FutureExt;
use http::StatusCode;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;

use super::*;
use crate::api::{memory::ClientMemory, metrics::ApiMetrics, shares::ClientShare};

const BYTES_MAX: usize = 300_000;

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[flag], &length[..], message].concat()
}

/// Returns bytes that can be compressed well, but not to almost nothing.
fn mixed(length: usize) -> Vec<u8> {
    (0..length as u32)
        .map(|at| (at.wrapping_mul(2_654_435_761) >> 28) as u8)
        .collect()
}

fn body(bytes: &[u8], piece: usize) -> Body {
    let pieces: Vec<_> = bytes
        .chunks(piece)
        .map(|piece| Ok::<_, Infallible>(Frame::data(Bytes::copy_from_slice(piece))))
        .collect();
    Body::new(StreamBody::new(tokio_stream::iter(pieces)))
}

async fn all(body: Body) -> Result<Bytes, Status> {
    Ok(body.collect().await?.to_bytes())
}

/// Sends a request to a service that echoes it. Returns the messages received by the service and
/// the response to the client.
async fn echoed(encoding: &str, body: Body) -> Result<(Bytes, Response<Body>), Status> {
    let mut request = Request::new(body);
    request
        .headers_mut()
        .insert(ENCODING, encoding.parse().unwrap());
    let (mut got, mut failure) = (Bytes::new(), None);
    let pacer = Pacer::default();
    let response = respond(request, BYTES_MAX, pacer, async |request: Request<Body>| {
        assert!(!request.headers().contains_key(ENCODING));
        match all(request.into_body()).await {
            Ok(bytes) => got = bytes,
            Err(status) => failure = Some(status),
        }
        Response::new(self::body(&got, 10_000))
    });
    let response = response.await;
    match failure {
        Some(status) => Err(status),
        None => Ok((got, response)),
    }
}

/// Goal: services receive uncompressed messages in any case, and clients get equal messages back.
/// Method: messages of all sizes, compressed and uncompressed, in pieces of several sizes.
#[tokio::test]
async fn messages_pass_both_ways() {
    let slice = COMPRESSION_SLICE_BYTES;
    let messages = [0, 1, 100, slice - 1, slice, slice + 1, BYTES_MAX].map(mixed);
    let mut sent = BytesMut::new();
    let mut plain = BytesMut::new();
    for message in &messages {
        plain.put_slice(&framed(UNCOMPRESSED, message));
        plain.put_slice(&framed(UNCOMPRESSED, message));
        sent.put_slice(&framed(COMPRESSED, &gzip(message)));
        sent.put_slice(&framed(UNCOMPRESSED, message));
    }
    for piece in [1, 7, 5000, 1 << 20] {
        let (got, response) = echoed("gzip", body(&sent, piece)).await.unwrap();
        assert!(got == plain, "pieces of {piece}");
        assert_eq!(response.headers()[ENCODING], "gzip");
        let reply = all(response.into_body()).await.unwrap();
        let mut rest = &reply[..];
        for message in messages.iter().flat_map(|message| [message, message]) {
            let (prefix, behind) = rest.split_at(PREFIX_BYTES);
            let length = u32::from_be_bytes(prefix[1..].try_into().unwrap()) as usize;
            let (packed, behind) = behind.split_at(length);
            rest = behind;
            assert_eq!(prefix[0], u8::from(!message.is_empty()));
            let mut read = Vec::new();
            if !packed.is_empty() {
                GzDecoder::new(packed).read_to_end(&mut read).unwrap();
            }
            assert!(read == *message, "{} bytes", message.len());
        }
        assert!(rest.is_empty());
    }
}

/// Goal: a very long response is not buffered for compression.
#[tokio::test]
async fn very_long_responses_are_not_compressed() {
    let long = framed(UNCOMPRESSED, &vec![7; COMPRESSED_ANSWER_BYTES_MAX + 1]);
    let response = [&long[..], &framed(UNCOMPRESSED, b"short")].concat();
    let mut sent = CompressingBody::new(body(&response, 16_000));
    let mut bytes = Vec::new();
    while let Some(frame) = sent.frame().await {
        let piece = frame.unwrap().into_data().unwrap();
        assert!(piece.len() <= 16_000);
        bytes.extend_from_slice(&piece);
    }
    assert!(bytes.starts_with(&long));
    assert_eq!(bytes[long.len()], COMPRESSED);
}

/// Goal: damaged data is rejected with the texts of grpc-go and never causes a panic. Method: one
/// example of each kind of damage, and a message modified at every byte and truncated at every
/// length.
#[tokio::test]
async fn damaged_gzip_data_is_rejected() {
    let whole = gzip(&mixed(1000));
    let wrong_sum = [&whole[..whole.len() - 8], &[0; 8]].concat();
    let mut bad_block = whole.clone();
    bad_block[10] = 0xff;
    let begin = "grpc: failed to decompress the message:";
    let middle = "grpc: failed to read decompressed data:";
    for (message, reported) in [
        (vec![], format!("{begin} EOF")),
        (
            b"plain text, not gzip".to_vec(),
            format!("{begin} gzip: invalid header"),
        ),
        (whole[..5].to_vec(), format!("{begin} unexpected EOF")),
        (whole[..100].to_vec(), format!("{middle} unexpected EOF")),
        (wrong_sum, format!("{middle} gzip: invalid checksum")),
        (bad_block, format!("{middle} flate: corrupt input")),
        (
            [&whole[..], b"more than that"].concat(),
            format!("{middle} gzip: invalid header"),
        ),
    ] {
        let rejection = echoed("gzip", body(&framed(COMPRESSED, &message), 100)).await;
        let status = rejection
            .err()
            .unwrap_or_else(|| panic!("it is damaged: {reported}"));
        assert_eq!(
            (status.code(), status.message()),
            (Code::Internal, &*reported)
        );
    }
    for at in 0..whole.len() {
        let mut changed = whole.clone();
        changed[at] ^= 0x55;
        for message in [&changed[..], &whole[..at]] {
            // A change of some header bytes has no effect.
            let _ = echoed("gzip", body(&framed(COMPRESSED, message), 1 << 20)).await;
        }
    }
    let status = echoed("gzip", body(&framed(9, b"x"), 100))
        .await
        .unwrap_err();
    assert_eq!(
        status.message(),
        "grpc: received unexpected payload format 9"
    );
}

/// Goal: an oversized message is rejected as soon as it exceeds the limit, before it is
/// decompressed completely. Empty gzip members do not block other tasks.
#[tokio::test]
async fn oversized_messages_are_rejected_early() {
    let bomb = gzip(&vec![0; 50 << 20]);
    assert!(bomb.len() < 100_000);
    let mut running = gzip::Decompressor::new(bomb.clone().into(), BYTES_MAX);
    let steps = (0..)
        .take_while(|_| matches!(running.process_slice(), Ok(None)))
        .count();
    assert_eq!(steps, BYTES_MAX / COMPRESSION_SLICE_BYTES);
    for (sent, reported) in [
        (
            framed(COMPRESSED, &bomb),
            "grpc: received message after decompression larger than max 300000",
        ),
        (
            framed(COMPRESSED, &mixed(BYTES_MAX + 1)),
            "grpc: received message larger than max (300001 vs. 300000)",
        ),
        (
            [COMPRESSED, 0xff, 0xff, 0xff, 0xff].to_vec(),
            "grpc: received message larger than max (4294967295 vs. 300000)",
        ),
    ] {
        let status = echoed("gzip", body(&sent, 10_000)).await.unwrap_err();
        assert_eq!(
            (status.code(), status.message()),
            (Code::ResourceExhausted, reported)
        );
    }
    let nothing = gzip(b"").repeat(1000);
    let (got, _) = echoed("gzip", body(&framed(COMPRESSED, &nothing), 10_000))
        .await
        .unwrap();
    assert_eq!(&got[..], framed(UNCOMPRESSED, b""));
}

/// Goal: input without output is divided into slices too, wherever in a member a slice ends.
#[test]
fn empty_blocks_take_several_slices() {
    let whole = gzip(b"text");
    let (header, rest) = whole.split_at(10);
    let count = 2 * gzip::SLICE_INPUT_BYTES / 5;
    for count in count - 10..count + 10 {
        // Four empty blocks with fixed codes fill five bytes.
        let blocks = [0x02_u8, 0x08, 0x20, 0x80, 0x00].repeat(count);
        let message = [header, &blocks[..], rest, &whole[..]].concat();
        let mut running = gzip::Decompressor::new(message.into(), BYTES_MAX);
        assert!(running.process_slice().unwrap().is_none());
        let message = (0..2).find_map(|_| running.process_slice().unwrap());
        assert_eq!(&message.unwrap()[..], framed(UNCOMPRESSED, b"texttext"));
    }
}

#[tokio::test]
async fn encodings_are_known_or_refused_by_name() {
    let mut request = Request::new(Body::empty());
    request
        .headers_mut()
        .insert(ENCODING, "zstd".parse().unwrap());
    let rejection = respond(request, 1, Pacer::default(), async |_| {
        panic!("it is refused")
    })
    .await;
    assert_eq!(rejection.status(), StatusCode::OK);
    assert_eq!(rejection.headers()[ACCEPT_ENCODING], "identity,gzip");
    let status = Status::from_header_map(rejection.headers()).unwrap();
    let text = "grpc: Decompressor is not installed for grpc-encoding \"zstd\"";
    assert_eq!(
        (status.code(), status.message()),
        (Code::Unimplemented, text)
    );
    let message = framed(UNCOMPRESSED, b"as it is");
    let (got, response) = echoed("identity", body(&message, 100)).await.unwrap();
    assert_eq!(&got[..], message);
    assert!(!response.headers().contains_key(ENCODING));
    assert_eq!(&all(response.into_body()).await.unwrap()[..], message);
}

/// Goal: a burst of requests that expand holds no decompressed data before other tasks have run.
#[tokio::test]
async fn long_requests_wait_without_their_buffers() {
    let memory = ClientMemory::new(ApiMetrics::default().memory_gauges());
    let share = ClientShare::with_account(Some(memory.open_account()));
    let (request, pacer) = (
        framed(COMPRESSED, &gzip(&vec![0; BYTES_MAX])),
        Pacer::default(),
    );
    let start = |_| {
        let mut body = DecompressingBody::new(body(&request, 1000), BYTES_MAX, pacer.clone());
        assert!(body.frame().now_or_never().is_none());
        body
    };
    let bodies = share
        .during(async { Vec::from_iter((0..100).map(start)) })
        .await;
    assert!(memory.bytes() < 10 * COMPRESSION_SLICE_BYTES);
    for body in bodies {
        let message = all(Body::new(body)).await.unwrap();
        assert_eq!(message.len(), PREFIX_BYTES + BYTES_MAX);
    }
}
