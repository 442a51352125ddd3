//! Dials a peer, and determines from a failure whether the peer's process may have ended.
//!
//! A machine without the process refuses the connection. A TCP proxy in front of it, such as
//! Docker's, accepts the connection and then closes or resets it. Depending on the timing, that
//! ends the connect, the TLS handshake, the write of this member's handshake or the first read.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    time::Duration,
};

use fated_core::{
    host::wire::{absent_reason, unanswered_reason},
    kernel::{MemberId, redact::redact_and_cut},
};
use fated_tls::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::LinkIdentity;
use crate::host::{
    socket::{LinkTimeouts, PeerAddress, PeerSocket},
    wire::{self, Handshake, HandshakeVerdict},
};

/// Time that a dial has in addition to the election timeout, as in etcd. With TLS, it needs three
/// round trips.
const HANDSHAKE_TIME: Duration = Duration::from_secs(1);
/// Length after which the URL and the error in the reason of a failure are cut. The core keeps,
/// compares and searches the reason, and a URL can have the size of a request.
const TEXT_BYTES_MAX: usize = 4096;

/// Evidence of a failed dial that no member runs at a URL, from the weakest to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum AbsenceEvidence {
    /// The dial timed out, a process replied with an error, or the cause is local.
    None,
    /// The connection was closed or reset before any reply.
    Unanswered,
    /// No process listens at the URL, or the process is still booting.
    Absent,
}

/// Failure of a dial at one URL.
struct PeerDialError {
    reason: String,
    evidence: AbsenceEvidence,
}

impl From<String> for PeerDialError {
    fn from(reason: String) -> Self {
        Self {
            reason,
            evidence: AbsenceEvidence::None,
        }
    }
}

impl From<io::Error> for PeerDialError {
    fn from(error: io::Error) -> Self {
        // A failed TLS handshake wraps its cause.
        let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
        let cause: &io::Error = cause.unwrap_or(&error);
        let evidence = match cause.kind() {
            ErrorKind::ConnectionRefused => AbsenceEvidence::Absent,
            // A missing unix socket has an error number, unlike a name without a suitable address.
            ErrorKind::NotFound if cause.raw_os_error().is_some() => AbsenceEvidence::Absent,
            ErrorKind::UnexpectedEof
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionAborted
            | ErrorKind::BrokenPipe => AbsenceEvidence::Unanswered,
            _ => AbsenceEvidence::None,
        };
        Self {
            reason: error.to_string(),
            evidence,
        }
    }
}

/// Tries the URLs one after another. Returns the reason of the last failure if all fail. The
/// reason is marked with the weakest evidence among them.
pub(super) async fn dial(
    identity: &LinkIdentity,
    tls: Option<&Tls>,
    peer: MemberId,
    urls: &[String],
    is_probe: bool,
) -> Result<PeerSocket, String> {
    let mut reason = "the member has no peer URL".to_owned();
    let mut evidence = Vec::new();
    for url in urls {
        // A missing unix socket fails without a wait, so a long list would block the thread.
        if !evidence.is_empty() {
            tokio::task::yield_now().await;
        }
        match dial_url(identity, tls, peer, url, Vec::new(), is_probe).await {
            Ok(socket) => return Ok(socket),
            Err(error) => {
                evidence.push(error.evidence);
                let texts = [url, &error.reason].map(|text| redact_and_cut(text, TEXT_BYTES_MAX));
                reason = texts.join(": ");
            }
        }
    }
    Err(match evidence.into_iter().min() {
        Some(AbsenceEvidence::Absent) => absent_reason(&reason),
        Some(AbsenceEvidence::Unanswered) => unanswered_reason(&reason),
        Some(AbsenceEvidence::None) | None => reason,
    })
}

/// Dials the `remaining` addresses, or all of the URL if there are none, until the peer accepts
/// the link. An address that accepts connections may belong to another member or program.
///
/// A failure has the evidence of the first address. If there is any, a probe ends there, because an
/// unreachable second address would delay the failover.
async fn dial_url(
    identity: &LinkIdentity,
    tls: Option<&Tls>,
    peer: MemberId,
    url: &str,
    mut remaining: Vec<SocketAddr>,
    is_probe: bool,
) -> Result<PeerSocket, PeerDialError> {
    let limit = identity.timeout.saturating_add(HANDSHAKE_TIME);
    // The lookup and the connect have a shorter limit with errors of their own.
    let timeout_text = || format!("connected, but no handshake arrived within {limit:?}");
    let (mut reasons, mut first_evidence) = (Vec::new(), None);
    loop {
        let attempt = dial_next(identity, tls, peer, url, &mut remaining);
        let attempt = tokio::time::timeout(limit, attempt).await;
        let error = match attempt.unwrap_or_else(|_| Err(timeout_text().into())) {
            Ok(socket) => return Ok(socket),
            Err(error) => error,
        };
        let evidence = *first_evidence.get_or_insert(error.evidence);
        reasons.push(error.reason);
        if remaining.is_empty() || (is_probe && evidence != AbsenceEvidence::None) {
            let reason = reasons.join("; at another address: ");
            return Err(PeerDialError { reason, evidence });
        }
    }
}

/// Connects to the next address of the URL, and runs the dialing side of the handshake.
async fn dial_next(
    identity: &LinkIdentity,
    tls: Option<&Tls>,
    peer: MemberId,
    url: &str,
    remaining: &mut Vec<SocketAddr>,
) -> Result<PeerSocket, PeerDialError> {
    let address = PeerAddress::parse(url)
        .ok_or_else(|| "only http(s)://host:port and unix(s)://path are supported".to_owned())?;
    let limits = LinkTimeouts::from_election(identity.timeout);
    let mut socket = PeerSocket::connect(address, remaining, limits, identity.source, tls).await?;
    let handshake = Handshake {
        verdict: HandshakeVerdict::Accepted,
        cluster: identity.cluster,
        sender: identity.member,
        receiver: peer,
    };
    socket.writer.write_all(&handshake.encode()).await?;
    socket.writer.flush().await?;
    let first = socket.reader.read_u8().await?;
    let received = wire::read_reply(first, &mut socket.reader).await?;
    let received = received.ok_or_else(|| PeerDialError {
        reason: "the member is starting".to_owned(),
        evidence: AbsenceEvidence::Absent,
    })?;
    match Handshake::accept(received, identity.cluster, peer) {
        HandshakeVerdict::Accepted => Ok(socket),
        refusal @ (HandshakeVerdict::Version
        | HandshakeVerdict::Cluster
        | HandshakeVerdict::Receiver) => {
            Err(Handshake::refusal(received, identity.cluster, refusal).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use fated_core::{
        host::wire::{HANDSHAKE_BYTES, absence_cause, is_unanswered},
        kernel::ClusterId,
    };
    use futures_util::FutureExt;
    use tokio::net::TcpListener;

    use super::*;

    fn identity(timeout: Duration) -> LinkIdentity {
        LinkIdentity {
            cluster: ClusterId::new(1),
            member: MemberId::new(1),
            timeout,
            source: None,
        }
    }

    /// Returns the URL of a listener that reads this part of one handshake, replies and closes.
    async fn closing_url(read_bytes: usize, reply: &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_exact(&mut vec![0; read_bytes]).await.unwrap();
            socket.write_all(reply).await.unwrap();
        });
        url
    }

    async fn evidence(urls: &[String]) -> AbsenceEvidence {
        let identity = identity(Duration::from_secs(60));
        let dialed = dial(&identity, None, MemberId::new(2), urls, false).await;
        let reason = dialed.err().expect("no member runs there");
        match absence_cause(&reason) {
            Some(_) => AbsenceEvidence::Absent,
            None if is_unanswered(&reason) => AbsenceEvidence::Unanswered,
            None => AbsenceEvidence::None,
        }
    }

    /// A socket that is closed with unread data resets its connection.
    #[tokio::test]
    async fn only_a_close_or_reset_before_any_reply_is_evidence() {
        for read_bytes in [0, 1, HANDSHAKE_BYTES] {
            let url = closing_url(read_bytes, b"").await;
            assert_eq!(evidence(&[url]).await, AbsenceEvidence::Unanswered);
        }
        let url = closing_url(HANDSHAKE_BYTES, b"H").await;
        assert_eq!(evidence(&[url]).await, AbsenceEvidence::None);
    }

    #[tokio::test]
    async fn the_weakest_evidence_of_all_urls_counts() {
        let home = tempfile::tempdir().unwrap();
        let missing = [format!("unix://{}/missing", home.path().display())];
        assert_eq!(evidence(&missing).await, AbsenceEvidence::Absent);
        let [missing] = missing;
        let urls = [closing_url(0, b"").await, missing];
        assert_eq!(evidence(&urls).await, AbsenceEvidence::Unanswered);
        let urls = ["unsupported".to_owned(), closing_url(0, b"").await];
        assert_eq!(evidence(&urls).await, AbsenceEvidence::None);
        assert_eq!(evidence(&[]).await, AbsenceEvidence::None);
    }

    /// Returns the address of a listener that replies to one handshake as a member of cluster 1.
    async fn member_address(id: u64) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut bytes = [0; HANDSHAKE_BYTES];
            socket.read_exact(&mut bytes).await.unwrap();
            let received = Handshake::decode(&bytes).unwrap();
            let reply = Handshake::reply(received, ClusterId::new(1), MemberId::new(id));
            socket.write_all(&reply.encode()).await.unwrap();
        });
        address
    }

    #[tokio::test]
    async fn a_dial_continues_after_the_address_of_another_member() {
        let identity = identity(Duration::from_secs(60));
        // The given addresses replace those of the URL.
        let (peer, url) = (MemberId::new(2), "http://localhost:1");
        let addresses = vec![member_address(3).await, member_address(2).await];
        let dialed = dial_url(&identity, None, peer, url, addresses, true).await;
        assert!(dialed.is_ok());
        let addresses = vec![member_address(3).await, member_address(4).await];
        let dialed = dial_url(&identity, None, peer, url, addresses, true).await;
        let error = dialed.err().expect("the peer has neither address");
        assert!(error.reason.contains("at another address"));
        assert_eq!(error.evidence, AbsenceEvidence::None);
    }

    #[tokio::test]
    async fn only_a_probe_ends_at_an_address_that_closes() {
        let identity = identity(Duration::from_secs(60));
        let unanswered = Some(AbsenceEvidence::Unanswered);
        for (second, is_probe, evidence) in [
            (2, false, None),
            (2, true, unanswered),
            (3, false, unanswered),
        ] {
            let url = closing_url(0, b"").await;
            let first: SocketAddr = url.trim_start_matches("http://").parse().unwrap();
            let addresses = vec![first, member_address(second).await];
            let peer = MemberId::new(2);
            let dialed = dial_url(&identity, None, peer, &url, addresses, is_probe).await;
            assert_eq!(dialed.err().map(|error| error.evidence), evidence);
        }
    }

    #[tokio::test]
    async fn a_handshake_may_outlast_the_election_timeout() {
        let identity = identity(Duration::from_millis(200));
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = [format!("http://{}", silent.local_addr().unwrap())];
        let start = std::time::Instant::now();
        let dialed = dial(&identity, None, MemberId::new(2), &urls, false).await;
        let reason = dialed.err().expect("no member runs there");
        assert!(reason.contains("no handshake arrived"), "{reason}");
        assert!(start.elapsed() >= HANDSHAKE_TIME);
    }

    #[tokio::test]
    async fn the_reason_for_a_long_url_is_short() {
        let identity = identity(Duration::from_secs(60));
        let urls = [format!("unix:///{}", "a".repeat(100_000))];
        let dialed = dial(&identity, None, MemberId::new(2), &urls, false).await;
        let reason = dialed.err().expect("the path is too long");
        assert!(reason.starts_with("unix://... (100008 bytes): "));
        assert!(reason.len() < 2 * TEXT_BYTES_MAX);
    }

    #[tokio::test]
    async fn a_dial_yields_between_urls_that_fail_at_once() {
        let urls = ["unsupported".to_owned(), "unsupported".to_owned()];
        assert!(evidence(&urls[..1]).now_or_never().is_some());
        assert!(evidence(&urls).now_or_never().is_none());
    }
}
