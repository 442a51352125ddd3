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
    kernel::{ClusterId, MemberId},
    membership::Member,
};
use fated_net::Dialer;
use fated_proto::etcdserverpb::MemberListResponse;
use fated_tls::Tls;
use prost::Message;

use crate::host::socket::{NO_TLS_ERROR, PeerAddress, SocketTarget};

/// Minimum timeout for members with TLS. They perform a handshake first, and may look up the name
/// of the client.
const SECURE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Cluster id and members that a running member reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RunningCluster {
    pub cluster: ClusterId,
    pub members: Vec<Member>,
}

impl RunningCluster {
    /// Returns true if this member of the cluster has published its client URLs.
    pub fn has_run(&self, id: MemberId) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.id == id && !member.client_urls.is_empty())
    }
}

/// Settings for connections to other members before this one runs.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct PeerAccess<'a> {
    /// TLS settings for members that use it.
    pub tls: Option<&'a Tls>,
    /// Source address of connections. The system chooses it if this is `None`.
    pub source: Option<IpAddr>,
}

/// Sends requests to all URLs concurrently. Returns the first successful response in the order of
/// the URLs, or the errors of all.
pub(crate) fn fetch(
    urls: &[String],
    access: PeerAccess<'_>,
    timeout: Duration,
) -> Result<RunningCluster, String> {
    let responses: Vec<Result<RunningCluster, String>> = thread::scope(|scope| {
        let threads = urls.iter();
        let threads =
            threads.map(|url| scope.spawn(move || fetch_cluster_info(url, access, timeout)));
        let threads: Vec<_> = threads.collect();
        let responses = threads.into_iter().zip(urls);
        let responses = responses.map(|(thread, url)| {
            let response = thread.join().expect("the request thread does not panic");
            response.map_err(|reason| format!("{url}: {reason}"))
        });
        responses.collect()
    });
    let mut reasons = Vec::new();
    for response in responses {
        match response {
            Ok(running) => return Ok(running),
            Err(reason) => reasons.push(reason),
        }
    }
    Err(reasons.join("; "))
}

fn fetch_cluster_info(
    url: &str,
    access: PeerAccess<'_>,
    timeout: Duration,
) -> Result<RunningCluster, String> {
    let address = PeerAddress::parse(url);
    let address = address.ok_or("only http(s)://host:port and unix(s)://path are supported")?;
    let (tls, timeout) = match address.is_secure {
        true => (
            Some(access.tls.ok_or(NO_TLS_ERROR)?),
            timeout.max(SECURE_TIMEOUT_MIN),
        ),
        false => (None, timeout),
    };
    let host = address.host();
    let text = |error: std::io::Error| error.to_string();
    match address.target {
        SocketTarget::Tcp(target) => {
            let dialer = Dialer::with_timeout(timeout)
                .with_retry_interval(timeout / 4)
                .from(access.source);
            let stream = dialer.connect_blocking(target).map_err(text)?;
            stream.set_read_timeout(Some(timeout)).map_err(text)?;
            stream.set_write_timeout(Some(timeout)).map_err(text)?;
            exchange_with_optional_tls(stream, host, tls).map_err(text)?
        }
        SocketTarget::Unix(path) => {
            let stream = UnixStream::connect(path).map_err(text)?;
            stream.set_read_timeout(Some(timeout)).map_err(text)?;
            stream.set_write_timeout(Some(timeout)).map_err(text)?;
            exchange_with_optional_tls(stream, host, tls).map_err(text)?
        }
    }
}

fn exchange_with_optional_tls<S: Read + Write>(
    stream: S,
    host: &str,
    tls: Option<&Tls>,
) -> Result<Result<RunningCluster, String>, std::io::Error> {
    match tls {
        Some(tls) => exchange(tls.connect_blocking(stream, host)?),
        None => exchange(stream),
    }
}

fn exchange<S: Read + Write>(
    mut stream: S,
) -> Result<Result<RunningCluster, String>, std::io::Error> {
    stream.write_all(&Handshake::INQUIRY.encode())?;
    let mut handshake = [0; HANDSHAKE_BYTES];
    stream.read_exact(&mut handshake)?;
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
        Ok(RunningCluster {
            cluster: response.cluster,
            members,
        })
    }))
}

/// Returns the reason why an initial member must not start beside the running members: their
/// cluster has used its id before, or their cluster was restored and this member was not.
pub(crate) fn initial_member_conflict(
    running: &RunningCluster,
    cluster: ClusterId,
    local: MemberId,
) -> Option<String> {
    let entry = running.members.iter().find(|member| member.id == local);
    if running.cluster != cluster {
        // Member ids do not depend on the cluster id. If this member has client URLs, it has run in
        // the other cluster, which the new one replaces.
        let is_expected = entry.is_some_and(|member| member.client_urls.is_empty());
        return is_expected.then(|| {
            format!(
                "cluster ID mismatch: the running members belong to cluster {:x} and wait for \
                 this member, whose flags define cluster {:x}; if that cluster was restored from \
                 a backup, restore this member from the same file with the same flags, else \
                 correct --initial-cluster",
                running.cluster.get(),
                cluster.get()
            )
        });
    }
    match entry {
        // Initial members have names from the beginning. A member has run if it has published its
        // client URLs.
        Some(member) if member.client_urls.is_empty() => None,
        Some(_) => Some(format!(
            "member {:x} has already been bootstrapped, and its data is not in this data \
             directory; restore the directory, or start with --auto-repair to copy the data from \
             the other members",
            local.get()
        )),
        None => Some(format!(
            "member {:x} was removed from the running cluster; add a new member and start it with \
             --initial-cluster-state=existing",
            local.get()
        )),
    }
}
