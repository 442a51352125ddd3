//! The protocol of a link between two members: a handshake in each direction, then frames.
//!
//! ```text
//! handshake, 44 bytes, little-endian
//!   0..8    "fatedlnk"
//!   8..12   protocol version, 1
//!  12..16   verdict: 0 welcome, 1 version, 2 cluster, 3 receiver, 4 the process is starting
//!           (always 0 from the dialling side)
//!  16..24   cluster id
//!  24..32   member id of the sender
//!  32..40   member id of the intended receiver
//!  40..44   CRC-32 of bytes 0..40
//! frame
//!   0..4    length of the payload, 1 to FRAME_BYTES_MAX
//!   4..8    CRC-32 of the payload
//!   8..     payload
//! ```
//!
//! The dialing side sends the first handshake and the other side replies, so a wrong address is
//! detected before any frame is sent.
//!
//! A handshake whose cluster, sender and receiver are zero is an inquiry of a process that is not a
//! member yet. The reply is a handshake with the verdict `Accepted` and one frame with a
//! `MemberListResponse`. Then the link is closed.
//!
//! On sockets, the host adds frames that announce the length of long ones: see
//! `src/server/host/wire.rs`.
//!
//! This module only encodes and decodes, for the sockets of production and for simulated links.

use crate::{
    kernel::{ClusterId, MemberId, limits},
    mutant,
};

const MAGIC: &[u8; 8] = b"fatedlnk";
const VERSION: u32 = 1;
/// Size of a handshake in bytes.
pub const HANDSHAKE_BYTES: usize = 44;
/// Size of a frame header in bytes.
pub const HEADER_BYTES: usize = 8;

/// Start of the reason of a failed dial that found no running member.
const ABSENT: &str = "no member runs there: ";

/// Returns the reason for `Event::LinkDown` after a dial that found no running member: at each of
/// the peer's URLs, the connection was refused or the process is still starting. The core takes
/// this as evidence that the peer's earlier process has ended.
pub fn absent_reason(cause: &str) -> String {
    format!("{ABSENT}{cause}")
}

/// Returns the cause if [`absent_reason`] created the reason.
pub fn absence_cause(reason: &str) -> Option<&str> {
    reason.strip_prefix(ABSENT)
}

/// Start of the reason of a failed dial whose connection ended before any reply.
const UNANSWERED: &str = "the connection was closed without a reply: ";

/// Returns the reason for `Event::LinkDown` after a dial whose connection was accepted, and then
/// closed or reset before any reply. A TCP proxy does this while no process runs behind it. The
/// core takes this as evidence that the peer's process has ended, unless its link was just lost.
pub fn unanswered_reason(cause: &str) -> String {
    format!("{UNANSWERED}{cause}")
}

/// Returns true if [`unanswered_reason`] created the reason.
pub fn is_unanswered(reason: &str) -> bool {
    reason.starts_with(UNANSWERED)
}

/// The first message of each side of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Handshake {
    /// Result of the accepting side. The dialing side sends `Accepted`.
    pub verdict: HandshakeVerdict,
    /// Cluster of the sender.
    pub cluster: ClusterId,
    /// Member id of the sender.
    pub sender: MemberId,
    /// Member id of the intended receiver.
    pub receiver: MemberId,
}

/// The result of a handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum HandshakeVerdict {
    /// The link is accepted, and frames can follow.
    Accepted = 0,
    /// The protocol versions differ.
    Version = 1,
    /// The members belong to different clusters.
    Cluster = 2,
    /// The address belongs to a different member than intended.
    Receiver = 3,
}

impl HandshakeVerdict {
    fn from_number(number: u32) -> Option<Self> {
        [Self::Accepted, Self::Version, Self::Cluster, Self::Receiver]
            .into_iter()
            .find(|verdict| *verdict as u32 == number)
    }

    /// Returns the reason why the link was rejected, without the ids that [`Handshake::refusal`]
    /// adds.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Accepted => "welcome",
            Self::Version => "the members use different versions of the link protocol",
            Self::Cluster => "cluster ID mismatch: the members belong to different clusters",
            Self::Receiver => "another member answers at this address",
        }
    }
}

/// A decoded handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DecodedHandshake {
    /// A handshake of this version.
    Handshake(Handshake),
    /// A handshake of another version.
    OtherVersion,
}

impl Handshake {
    /// Encodes the handshake.
    pub fn encode(&self) -> [u8; HANDSHAKE_BYTES] {
        let mut out = [0; HANDSHAKE_BYTES];
        out[..8].copy_from_slice(MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[12..16].copy_from_slice(&(self.verdict as u32).to_le_bytes());
        out[16..24].copy_from_slice(&self.cluster.get().to_le_bytes());
        out[24..32].copy_from_slice(&self.sender.get().to_le_bytes());
        out[32..40].copy_from_slice(&self.receiver.get().to_le_bytes());
        let crc = crc32fast::hash(&out[..40]);
        out[40..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a handshake. Fails if the remote end does not use this protocol or the checksum is
    /// wrong.
    pub fn decode(bytes: &[u8; HANDSHAKE_BYTES]) -> Result<DecodedHandshake, String> {
        if &bytes[..8] != MAGIC {
            return Err("the remote end does not use fated's peer protocol".to_owned());
        }
        if read_u32(&bytes[8..12]) != VERSION {
            return Ok(DecodedHandshake::OtherVersion);
        }
        if read_u32(&bytes[40..]) != crc32fast::hash(&bytes[..40]) {
            return Err("handshake checksum mismatch".to_owned());
        }
        let verdict = HandshakeVerdict::from_number(read_u32(&bytes[12..16]))
            .ok_or_else(|| "a handshake with an unknown verdict".to_owned())?;
        Ok(DecodedHandshake::Handshake(Self {
            verdict,
            cluster: ClusterId::new(read_u64(&bytes[16..24])),
            sender: MemberId::new(read_u64(&bytes[24..32])),
            receiver: MemberId::new(read_u64(&bytes[32..40])),
        }))
    }

    /// Requests the cluster id and the member list from the remote end.
    pub const INQUIRY: Self = Self {
        verdict: HandshakeVerdict::Accepted,
        cluster: ClusterId::ZERO,
        sender: MemberId::ZERO,
        receiver: MemberId::ZERO,
    };

    /// Returns the reply of `member` to a received handshake. Frames can follow only if its verdict
    /// is `Accepted`.
    pub fn reply(decoded: DecodedHandshake, cluster: ClusterId, member: MemberId) -> Self {
        let (verdict, receiver) = match decoded {
            DecodedHandshake::OtherVersion => (HandshakeVerdict::Version, MemberId::ZERO),
            DecodedHandshake::Handshake(Self::INQUIRY) => {
                (HandshakeVerdict::Accepted, MemberId::ZERO)
            }
            DecodedHandshake::Handshake(remote) if remote.cluster != cluster => {
                (HandshakeVerdict::Cluster, remote.sender)
            }
            DecodedHandshake::Handshake(remote) if remote.receiver != member => {
                (HandshakeVerdict::Receiver, remote.sender)
            }
            DecodedHandshake::Handshake(remote) => (HandshakeVerdict::Accepted, remote.sender),
        };
        Self {
            verdict,
            cluster,
            sender: member,
            receiver,
        }
    }

    /// Returns the reason why a member of cluster `own` has no link to the sender of this
    /// handshake, and a remedy.
    pub fn refusal(decoded: DecodedHandshake, own: ClusterId, verdict: HandshakeVerdict) -> String {
        match decoded {
            DecodedHandshake::Handshake(remote) if verdict == HandshakeVerdict::Cluster => format!(
                "cluster ID mismatch: this member belongs to cluster {:x}, member {:x} to cluster \
                 {:x}; if one of the clusters was restored from a backup, stop the member of the \
                 old cluster and restore its data directory from the same file with the same flags",
                own.get(),
                remote.sender.get(),
                remote.cluster.get()
            ),
            DecodedHandshake::Handshake(_) | DecodedHandshake::OtherVersion => {
                verdict.reason().to_owned()
            }
        }
    }

    /// Checks the reply to a handshake that was sent to `peer`.
    pub fn accept(
        decoded: DecodedHandshake,
        cluster: ClusterId,
        peer: MemberId,
    ) -> HandshakeVerdict {
        match decoded {
            DecodedHandshake::OtherVersion => HandshakeVerdict::Version,
            DecodedHandshake::Handshake(answer) if answer.verdict != HandshakeVerdict::Accepted => {
                answer.verdict
            }
            DecodedHandshake::Handshake(answer) if answer.cluster != cluster => {
                HandshakeVerdict::Cluster
            }
            DecodedHandshake::Handshake(answer) if answer.sender != peer => {
                HandshakeVerdict::Receiver
            }
            DecodedHandshake::Handshake(_) => HandshakeVerdict::Accepted,
        }
    }
}

/// Encodes the header of a frame with this payload.
pub fn header(payload: &[u8]) -> [u8; HEADER_BYTES] {
    assert!(
        payload.len() <= limits::FRAME_BYTES_MAX,
        "a frame exceeds the size limit"
    );
    let length = u32::try_from(payload.len()).expect("bounded by FRAME_BYTES_MAX");
    let mut out = [0; HEADER_BYTES];
    out[..4].copy_from_slice(&length.to_le_bytes());
    out[4..].copy_from_slice(&crc32fast::hash(payload).to_le_bytes());
    out
}

/// The header of a frame: length and checksum of its payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameHeader {
    length: usize,
    crc: u32,
}

impl FrameHeader {
    /// Decodes a header. Rejects a length above the limit, so that no memory is allocated for it.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, String> {
        let length = read_u32(&bytes[..4]) as usize;
        if length == 0 || length > limits::FRAME_BYTES_MAX {
            return Err(format!("a frame of {length} bytes is not allowed"));
        }
        let crc = read_u32(&bytes[4..]);
        Ok(Self { length, crc })
    }

    /// Returns the length of the payload in bytes.
    pub fn length(self) -> usize {
        self.length
    }

    /// Returns an error if the payload does not match the header.
    pub fn check(self, payload: &[u8]) -> Result<(), String> {
        if payload.len() < self.length {
            return Err("the link ended within a frame".to_owned());
        }
        if crc32fast::hash(payload) != self.crc && !mutant!("frame-checksum-unchecked") {
            return Err("frame checksum mismatch".to_owned());
        }
        Ok(())
    }
}

fn read_u32(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(bytes.try_into().expect("four bytes"))
}

fn read_u64(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handshake(verdict: HandshakeVerdict) -> Handshake {
        Handshake {
            verdict,
            cluster: ClusterId::new(7),
            sender: MemberId::new(u64::MAX),
            receiver: MemberId::new(9),
        }
    }

    #[test]
    fn damaged_handshakes_are_rejected() {
        for verdict in [
            HandshakeVerdict::Accepted,
            HandshakeVerdict::Cluster,
            HandshakeVerdict::Receiver,
        ] {
            let remote = handshake(verdict);
            let bytes = remote.encode();
            assert_eq!(
                Handshake::decode(&bytes),
                Ok(DecodedHandshake::Handshake(remote))
            );
            for at in 0..bytes.len() {
                let mut damaged = bytes;
                damaged[at] ^= 0x40;
                assert_ne!(
                    Handshake::decode(&damaged),
                    Ok(DecodedHandshake::Handshake(remote))
                );
            }
        }
    }

    /// Goal: the error names both clusters, in the logs of both members.
    #[test]
    fn handshake_errors_name_both_clusters() {
        let decoded = DecodedHandshake::Handshake(handshake(HandshakeVerdict::Cluster));
        let refusal = |verdict| Handshake::refusal(decoded, ClusterId::new(0xab), verdict);
        let text = refusal(HandshakeVerdict::Cluster);
        for part in ["cluster ID mismatch", "to cluster ab,", "to cluster 7;"] {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!(
            refusal(HandshakeVerdict::Receiver),
            HandshakeVerdict::Receiver.reason()
        );
    }

    /// Goal: a link is accepted only between the intended members of the same cluster.
    #[test]
    fn links_of_foreign_members_are_rejected() {
        let (cluster, member) = (ClusterId::new(7), MemberId::new(9));
        let remote = DecodedHandshake::Handshake(handshake(HandshakeVerdict::Accepted));
        let verdict = |decoded, cluster, member| Handshake::reply(decoded, cluster, member).verdict;
        assert_eq!(verdict(remote, cluster, member), HandshakeVerdict::Accepted);
        assert_eq!(
            verdict(remote, ClusterId::new(8), member),
            HandshakeVerdict::Cluster
        );
        assert_eq!(
            verdict(remote, cluster, MemberId::new(8)),
            HandshakeVerdict::Receiver
        );
        assert_eq!(
            verdict(DecodedHandshake::OtherVersion, cluster, member),
            HandshakeVerdict::Version
        );
        let peer = MemberId::new(u64::MAX);
        assert_eq!(
            Handshake::accept(remote, cluster, peer),
            HandshakeVerdict::Accepted
        );
        assert_eq!(
            Handshake::accept(remote, cluster, member),
            HandshakeVerdict::Receiver
        );
        assert_eq!(
            Handshake::accept(remote, ClusterId::new(8), peer),
            HandshakeVerdict::Cluster
        );
        let refused = DecodedHandshake::Handshake(handshake(HandshakeVerdict::Cluster));
        assert_eq!(
            Handshake::accept(refused, cluster, peer),
            HandshakeVerdict::Cluster
        );
    }
}
