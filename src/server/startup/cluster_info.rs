//! Requests the list of members from running members, before this process has data.
//!
//! A new member of a running cluster takes its id from the response. An initial member sends the
//! request as well. If it has lost its data, it must not start like a new member: it may have
//! voted, and it may have acknowledged writes that only one other member has.
//!
//! Nothing else runs in this process yet, so these functions may block.

use std::{
    io::{Read, Write},
    net::IpAddr,
    os::unix::net::UnixStream,
    thread,
    time::Duration,
};

use fated_core::{
    host::wire::{
        DecodedHandshake, FrameHeader, HANDSHAKE_BYTES, HEADER_BYTES, Handshake, HandshakeVerdict,
    },
    kernel::MemberId,
    membership::Member,
    node::NodeConfig,
};
use fated_net::Dialer;
use fated_proto::{etcdserverpb::MemberListResponse, fated::peer::Trailer};
use fated_tls::Tls;
use prost::Message;

use super::admission::RunningCluster;
use crate::host::{
    socket::{NO_TLS_ERROR, PeerAddress, SocketTarget},
    wire::starting_reply,
};

/// Maximum number of concurrent requests. A member can have tens of thousands of URLs, and that
/// many threads would abort the process.
const INQUIRY_THREADS_MAX: usize = 256;
/// Minimum timeout for members with TLS. They perform a handshake first, and may look up the name
/// of the client.
const SECURE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Reason for the missing report of a process that rejects inquiries during its boot.
pub(super) const IS_FORCED: &str = "the member is starting with --force-new-cluster";

/// Returns [`IS_FORCED`] with the token of the process that has replied.
pub(super) fn forced_reason(token: u64) -> String {
    format!("{IS_FORCED} ({token:016x})")
}

/// Settings for connections to other members before this one runs.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct PeerAccess<'a> {
    /// TLS settings for members that use it.
    pub tls: Option<&'a Tls>,
    /// Source address of connections. The system chooses it if this is `None`.
    pub source: Option<IpAddr>,
    /// Time that is added to each timeout. See [`extra_time`].
    pub extra_time: Duration,
}

/// Returns the time that an inquiry may take in addition if members are far apart.
///
/// Operators set the heartbeat interval to the round trip. A long election timeout alone does not
/// count, because initial members that start together wait for the whole timeout.
pub(super) fn extra_time(node: &NodeConfig) -> Duration {
    let excess = node
        .heartbeat
        .saturating_sub(NodeConfig::default().heartbeat);
    excess.saturating_mul(10).min(node.election)
}

/// Sends requests to all URLs concurrently. Returns the successful responses in the order of the
/// URLs, or the errors of all if there is none.
pub(crate) fn fetch(
    urls: &[String],
    access: PeerAccess<'_>,
    timeout: Duration,
) -> Result<Vec<RunningCluster>, String> {
    let responses = inquire_all(urls, |url| inquire(url, access, timeout));
    let (mut reports, mut reasons) = (Vec::new(), Vec::new());
    for (response, url) in responses.into_iter().zip(urls) {
        match response {
            Ok((running, _)) => reports.push(running),
            Err(reason) => reasons.push(format!("{url}: {reason}")),
        }
    }
    match reports.is_empty() {
        true => Err(reasons.join("; ")),
        false => Ok(reports),
    }
}

/// Runs `inquiry` for all URLs, up to `INQUIRY_THREADS_MAX` at a time. Returns the results in the
/// order of the URLs.
pub(super) fn inquire_all(
    urls: &[String],
    inquiry: impl Fn(&str) -> InquiryResult + Sync,
) -> Vec<InquiryResult> {
    let inquiry = &inquiry;
    let inquire_group = |urls: &[String]| -> Vec<_> {
        thread::scope(|scope| {
            let threads = urls
                .iter()
                .map(|url| thread::Builder::new().spawn_scoped(scope, move || inquiry(url)));
            let threads: Vec<_> = threads.collect();
            let threads = threads.into_iter().zip(urls);
            let results = threads.map(|(thread, url)| match thread {
                Ok(thread) => thread.join().expect("the request thread does not panic"),
                // An error would make a running member count as unreachable.
                Err(_) => inquiry(url),
            });
            results.collect()
        })
    };
    urls.chunks(INQUIRY_THREADS_MAX)
        .flat_map(inquire_group)
        .collect()
}

/// The report of a member with its id, or the reason why there is none.
pub(super) type InquiryResult = Result<(RunningCluster, MemberId), String>;

/// A reply to an inquiry.
pub(super) struct InquiryReply {
    pub running: RunningCluster,
    pub sender: MemberId,
    /// Id of the sender's history. Earlier versions report none.
    pub history: Option<u64>,
}

/// Sends a request to one URL.
pub(super) fn inquire(url: &str, access: PeerAccess<'_>, timeout: Duration) -> InquiryResult {
    inquire_with_timeouts(url, access, timeout, timeout)
}

/// Runs [`inquire`] with at least `reply_timeout` for a process that has accepted the connection.
pub(super) fn inquire_with_timeouts(
    url: &str,
    access: PeerAccess<'_>,
    timeout: Duration,
    reply_timeout: Duration,
) -> InquiryResult {
    fetch_reply(url, access, timeout, reply_timeout).map(|reply| (reply.running, reply.sender))
}

/// Runs [`inquire_with_timeouts`], and returns the whole reply.
pub(super) fn fetch_reply(
    url: &str,
    access: PeerAccess<'_>,
    timeout: Duration,
    reply_timeout: Duration,
) -> Result<InquiryReply, String> {
    let address = PeerAddress::parse(url);
    let address = address.ok_or("only http(s)://host:port and unix(s)://path are supported")?;
    let (tls, timeout) = match address.is_secure {
        true => (access.tls, timeout.max(SECURE_TIMEOUT_MIN)),
        false => (None, timeout),
    };
    // This error is returned only after the dial, so it shows that a process listens there.
    let tls = match address.is_secure && tls.is_none() {
        true => Err(NO_TLS_ERROR),
        false => Ok(tls),
    };
    let reply_timeout = Some(timeout.max(reply_timeout) + access.extra_time);
    let timeout = timeout + access.extra_time;
    let host = address.host();
    let text = |error: std::io::Error| error.to_string();
    match address.target {
        SocketTarget::Tcp(target) => {
            let dialer = Dialer::with_timeout(timeout)
                .with_retry_interval(timeout / 4)
                .from(access.source);
            let stream = dialer.connect_blocking(target).map_err(text)?;
            stream.set_read_timeout(reply_timeout).map_err(text)?;
            stream.set_write_timeout(reply_timeout).map_err(text)?;
            exchange_with_optional_tls(stream, host, tls?).map_err(text)?
        }
        SocketTarget::Unix(path) => {
            let stream = UnixStream::connect(path).map_err(text)?;
            stream.set_read_timeout(reply_timeout).map_err(text)?;
            stream.set_write_timeout(reply_timeout).map_err(text)?;
            exchange_with_optional_tls(stream, host, tls?).map_err(text)?
        }
    }
}

fn exchange_with_optional_tls<S: Read + Write>(
    stream: S,
    host: &str,
    tls: Option<&Tls>,
) -> std::io::Result<Result<InquiryReply, String>> {
    match tls {
        Some(tls) => exchange(tls.connect_blocking(stream, host)?),
        None => exchange(stream),
    }
}

fn exchange<S: Read + Write>(mut stream: S) -> std::io::Result<Result<InquiryReply, String>> {
    stream.write_all(&Handshake::INQUIRY.encode())?;
    let mut handshake = [0; HANDSHAKE_BYTES];
    stream.read_exact(&mut handshake)?;
    if handshake == starting_reply() {
        let mut token = [0; 8];
        return Ok(Err(match stream.read_exact(&mut token) {
            Ok(()) => forced_reason(u64::from_le_bytes(token)),
            // Earlier versions send no token.
            Err(_) => IS_FORCED.to_owned(),
        }));
    }
    let response = match Handshake::decode(&handshake) {
        Ok(DecodedHandshake::Handshake(response))
            if response.verdict == HandshakeVerdict::Accepted =>
        {
            response
        }
        Ok(DecodedHandshake::Handshake(response)) => {
            return Ok(Err(response.verdict.reason().to_owned()));
        }
        Ok(DecodedHandshake::OtherVersion) => {
            return Ok(Err(HandshakeVerdict::Version.reason().to_owned()));
        }
        Err(reason) => return Ok(Err(reason)),
    };
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header)?;
    let header = match FrameHeader::decode(&header) {
        Ok(header) => header,
        Err(reason) => return Ok(Err(reason)),
    };
    let mut payload = Vec::new();
    stream
        .take(header.length() as u64)
        .read_to_end(&mut payload)?;
    Ok(header.check(&payload).and_then(|()| {
        let list = MemberListResponse::decode(payload.as_slice());
        let list = list.map_err(|error| error.to_string())?;
        let members: Vec<Member> = list.members.into_iter().map(Member::from_wire).collect();
        if members.is_empty() {
            return Err("the member is still joining and has no member list".to_owned());
        }
        let cluster = response.cluster;
        let trailer = Trailer::decode(payload.as_slice()).unwrap_or_default();
        Ok(InquiryReply {
            running: RunningCluster { cluster, members },
            sender: response.sender,
            history: Some(trailer.history).filter(|id| *id != 0),
        })
    }))
}

#[cfg(test)]
mod tests {
    use std::{
        net::TcpListener,
        sync::atomic::{AtomicUsize, Ordering},
    };

    use super::*;

    #[test]
    fn a_long_heartbeat_interval_extends_an_inquiry() {
        let mut node = NodeConfig {
            election: Duration::from_secs(50),
            ..NodeConfig::default()
        };
        assert_eq!(extra_time(&node), Duration::ZERO);
        node.heartbeat = Duration::from_secs(10);
        assert_eq!(extra_time(&node), node.election);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            socket.read_exact(&mut [0; HANDSHAKE_BYTES]).unwrap();
            thread::sleep(Duration::from_millis(100));
            socket.write_all(&starting_reply()).unwrap();
        });
        let access = PeerAccess {
            extra_time: extra_time(&node),
            ..PeerAccess::default()
        };
        let reply = inquire(&url, access, Duration::from_millis(1));
        assert_eq!(reply.err().as_deref(), Some(IS_FORCED));
    }

    #[test]
    fn many_urls_are_inquired_on_a_limited_number_of_threads() {
        let urls: Vec<_> = (0..3 * INQUIRY_THREADS_MAX)
            .map(|n| n.to_string())
            .collect();
        let running = AtomicUsize::new(0);
        let results = inquire_all(&urls, |url| {
            assert!(running.fetch_add(1, Ordering::SeqCst) < INQUIRY_THREADS_MAX);
            thread::sleep(Duration::from_millis(200));
            running.fetch_sub(1, Ordering::SeqCst);
            Err(url.to_owned())
        });
        assert!(results.into_iter().filter_map(Result::err).eq(urls));
    }
}
