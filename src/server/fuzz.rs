//! Fuzz targets for all decoders of untrusted input.
//!
//! The unit tests below run each decoder on random variations of its samples for a few seconds.
//! `tests/server/fuzz/run` runs coverage-guided fuzzing for any time. Both also run the inputs in
//! `tests/server/fuzz/found`, which caused failures in the past.

use bytes::Bytes;
use fated_core::{
    apply,
    backend::{Backend, Memory, WriteBatch, stream},
    bolt,
    host::wire::{FrameHeader, HANDSHAKE_BYTES, HEADER_BYTES, Handshake, HandshakeVerdict},
    kernel::{Bucket, ClusterId, EntryId, LogIndex, MemberId, Term},
    node::wire::{self, Frame},
    raft::{Body, EntryKind, Message},
    wal,
};
use fated_tls as tls;

use crate::{api, config, etcd};

/// A decoder with its samples.
#[derive(Clone, Copy, Debug)]
pub struct Decoder {
    /// Name of the decoder, for `tests/server/fuzz/run`.
    pub name: &'static str,
    /// Returns valid inputs, the initial corpus.
    pub samples: fn() -> Vec<Vec<u8>>,
    /// Decodes arbitrary bytes. It may reject them, but must not panic, run for long or allocate
    /// much memory.
    pub take: fn(&[u8]),
}

/// All decoders.
pub const DECODERS: &[Decoder] = &[
    decoder("http1", api::fuzz::http1_samples, api::fuzz::connection),
    decoder("http2", api::fuzz::http2_samples, api::fuzz::http2),
    decoder("grpc", api::fuzz::call_samples, api::fuzz::call),
    decoder("gateway", api::fuzz::gateway_samples, api::fuzz::gateway),
    decoder("token", api::fuzz::token_samples, api::fuzz::token),
    decoder("certificate", tls::fuzz::samples, tls::fuzz::files),
    decoder("peer", peer_samples, peer),
    decoder("log", wal::fuzz::samples, wal::fuzz::segment),
    decoder("snapshot", snapshot_samples, snapshot),
    decoder("store", store_samples, store),
    decoder("saved", etcd_snapshot_samples, etcd_snapshot),
    decoder("takeover", etcd::fuzz::samples, etcd::fuzz::directory),
    decoder(
        "configuration",
        config::fuzz::samples,
        config::fuzz::configuration,
    ),
];

const fn decoder(name: &'static str, samples: fn() -> Vec<Vec<u8>>, take: fn(&[u8])) -> Decoder {
    Decoder {
        name,
        samples,
        take,
    }
}

/// Decodes the data of a link between members: a handshake, a frame header and a frame.
fn peer(bytes: &[u8]) {
    if let Some((encoded, _)) = bytes.split_first_chunk::<HANDSHAKE_BYTES>() {
        let mut encoded = *encoded;
        let crc = crc32fast::hash(&encoded[..HANDSHAKE_BYTES - 4]).to_le_bytes();
        encoded[HANDSHAKE_BYTES - 4..].copy_from_slice(&crc);
        if let Ok(handshake) = Handshake::decode(&encoded) {
            let (cluster, member) = (ClusterId::new(7), MemberId::new(9));
            Handshake::reply(handshake, cluster, member).encode();
            Handshake::accept(handshake, cluster, member);
        }
    }
    if let Some((header, payload)) = bytes.split_first_chunk::<HEADER_BYTES>()
        && let Ok(header) = FrameHeader::decode(header)
    {
        let _ = header.check(payload);
    }
    match wire::decode(Bytes::copy_from_slice(bytes)) {
        Some(Frame::Raft(message)) => {
            let decoded = wire::decode(wire::encode_raft(&message));
            assert_eq!(decoded, Some(Frame::Raft(message)));
        }
        Some(Frame::Peer(message)) => {
            wire::encode_peer(&message);
        }
        None => {}
    }
}

fn peer_samples() -> Vec<Vec<u8>> {
    let (cluster, sender, receiver) = (ClusterId::new(7), MemberId::new(1), MemberId::new(9));
    let verdict = HandshakeVerdict::Accepted;
    let handshake = Handshake {
        verdict,
        cluster,
        sender,
        receiver,
    };
    let message = Message {
        from: sender,
        to: receiver,
        term: Term::new(3),
        body: Body::Propose {
            boot: 5,
            sequence: 6,
            entries: vec![(EntryKind::Normal, Bytes::from_static(b"data"))],
        },
    };
    vec![
        handshake.encode().to_vec(),
        wire::encode_raft(&message).to_vec(),
        wire::encode_peer(&Default::default()).to_vec(),
    ]
}

/// Restores an etcd snapshot file. The checksum of the meta page is corrected first, so that the
/// fuzzer reaches the code after the check.
fn etcd_snapshot(bytes: &[u8]) {
    const META: std::ops::Range<usize> = 16..72;
    let mut file = bytes.to_vec();
    if file.len() >= META.end + 8 {
        let sum = bolt::fnv1a(&file[META]).to_le_bytes();
        file[META.end..META.end + 8].copy_from_slice(&sum);
    }
    let length = file.len() as u64;
    if let Ok(mut reader) = bolt::Reader::open(&file[..], length) {
        let memory = Memory::default();
        let mut import = apply::import::Import::new(&memory);
        if import.read(&mut reader).is_ok() && import.finish(0).is_ok() {
            // Inconsistent data must be rejected by this call at the latest.
            let _ = apply::StateMachine::load(memory, 1);
        }
    }
}

fn etcd_snapshot_samples() -> Vec<Vec<u8>> {
    let records = |writer: &mut bolt::Writer| {
        writer.begin("key");
        for main in 2..9_u64 {
            let key = [&main.to_be_bytes()[..], b"_", &[0; 8]].concat();
            let record = [
                10,
                1,
                b'a',
                16,
                2,
                24,
                main as u8,
                32,
                main as u8 - 1,
                48,
                5,
            ];
            writer.put(&key, &record);
        }
        writer.begin("lease");
        writer.put(&5_u64.to_be_bytes(), &[8, 5, 16, 60]);
        writer.begin("meta");
    };
    let mut measure = bolt::Writer::measuring();
    records(&mut measure);
    let mut writer = bolt::Writer::writing(measure.finish().0);
    records(&mut writer);
    let head = writer.take();
    vec![[head, writer.finish().1].concat()]
}

/// Decodes a snapshot stream, the format of snapshots between members and of stored backups.
fn snapshot(bytes: &[u8]) {
    let (mut decoder, memory) = (stream::Decoder::new(), Memory::default());
    for piece in bytes.chunks(1000) {
        if decoder.push(piece).is_err() {
            return;
        }
        let _ = memory.commit(&decoder.take());
    }
    if decoder.finish().is_ok() {
        let _ = apply::StateMachine::load(memory, 1);
    }
}

fn snapshot_samples() -> Vec<Vec<u8>> {
    let samples = store_samples().into_iter().map(|records| {
        let memory = store_from_records(&records);
        let snapshot = memory.contents();
        let (mut whole, mut cursor) = (Vec::new(), None);
        loop {
            let (chunk, next) = stream::read_chunk(&snapshot, cursor.as_ref(), 1 << 20)
                .expect("memory can be read");
            whole.extend_from_slice(&chunk);
            match next {
                None => return whole,
                Some(_) => cursor = next,
            }
        }
    });
    samples.collect()
}

/// Loads a state machine from arbitrary records, as a snapshot with valid checksums could contain
/// them. Each record is preceded by a bucket number and two lengths.
fn store(bytes: &[u8]) {
    let _ = apply::StateMachine::load(store_from_records(bytes), 1);
}

fn store_from_records(mut bytes: &[u8]) -> Memory {
    let mut batch = WriteBatch::default();
    while let [bucket, key, value, rest @ ..] = bytes {
        let bucket = Bucket::ALL[usize::from(*bucket) % Bucket::ALL.len()];
        let (key, rest) = rest.split_at(rest.len().min(usize::from(*key)));
        let (value, rest) = rest.split_at(rest.len().min(usize::from(*value)));
        if !key.is_empty() {
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            batch.put(bucket, key, value);
        }
        bytes = rest;
    }
    batch.consistent = EntryId::new(Term::new(3), LogIndex::new(7));
    let memory = Memory::default();
    memory
        .commit(&batch)
        .expect("a commit in memory cannot fail");
    memory
}

fn store_samples() -> Vec<Vec<u8>> {
    let mut each = Vec::new();
    for bucket in 0..u8::try_from(Bucket::ALL.len()).expect("fewer than 256 buckets") {
        each.extend_from_slice(&[bucket, 8, 3, 0, 0, 0, 0, 0, 0, 0, 1, 10, 1, b'a']);
    }
    vec![each]
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    /// Number of variations that are run for each decoder.
    const CHANGES: usize = 400;

    /// Pseudo-random number generator with a fixed sequence.
    struct Draw(u64);

    impl Draw {
        fn below(&mut self, bound: usize) -> usize {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            usize::try_from(self.0 >> 11).unwrap() % bound.max(1)
        }

        /// Returns a copy of `bytes` with a few random bytes changed, removed or duplicated.
        fn changed(&mut self, bytes: &[u8]) -> Vec<u8> {
            let mut changed = bytes.to_vec();
            for _ in 0..=self.below(4) {
                let at = self.below(changed.len());
                let end = (at + 1 + self.below(8)).min(changed.len());
                match self.below(5) {
                    0 if at < end => changed[at] = [0, 0xff, 0x7f, b'"'][self.below(4)],
                    1 if at < end => changed[at] ^= 1 << self.below(8),
                    2 => drop(changed.drain(at..end)),
                    3 => {
                        let decoded = changed[at..end].to_vec();
                        changed.splice(at..at, decoded);
                    }
                    _ => changed.truncate(end),
                }
            }
            changed
        }
    }

    fn run_decoder(name: &str) {
        let decoder = DECODERS.iter().find(|decoder| decoder.name == name);
        let decoder = decoder.expect("it is in the table");
        let found = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/server/fuzz/found");
        for entry in fs::read_dir(found.join(name)).into_iter().flatten() {
            (decoder.take)(&fs::read(entry.unwrap().path()).unwrap());
        }
        let mut draw = Draw(0x9e37_79b9_7f4a_7c15);
        let samples = (decoder.samples)();
        assert!(!samples.is_empty());
        for sample in &samples {
            (decoder.take)(sample);
            for _ in 0..CHANGES / samples.len() {
                (decoder.take)(&draw.changed(sample));
            }
        }
    }

    macro_rules! test_decoders {
        ($($name:ident)*) => {
            $(#[test]
            fn $name() {
                run_decoder(stringify!($name));
            })*

            #[test]
            fn each_decoder_has_its_test() {
                let names: Vec<&str> = DECODERS.iter().map(|decoder| decoder.name).collect();
                assert_eq!(names, [$(stringify!($name)),*]);
            }
        };
    }

    test_decoders! {
        http1 http2 grpc gateway token certificate peer log snapshot store saved takeover
        configuration
    }
}
