//! Configuration of the gRPC proxy.

use std::time::Duration;

use bytes::Bytes;
use fated_proto::{etcdserverpb as rpc, mvccpb::KeyValue};

/// Configuration of a gRPC proxy.
#[derive(Clone, Debug)]
pub struct ProxySettings {
    /// Client URLs of the members.
    pub endpoints: Vec<String>,
    /// Interval between requests for the member list. `None` to send none.
    pub sync_interval: Option<Duration>,
    /// Prefix of all keys at the members.
    pub namespace: Bytes,
    /// Address that clients receive as the member list. `None` to return the actual members.
    pub advertised: Option<Member>,
    /// Registration of this proxy, so that other proxies can find it.
    pub registration: Option<Registration>,
    /// Whether serializable reads never return an older revision than earlier ones.
    pub ordered: bool,
}

/// Entry for a proxy in the member list.
pub type Member = rpc::Member;

/// Key that is stored so that other proxies find this one.
#[derive(Clone, Debug)]
pub struct Registration {
    /// Common prefix of the keys of all proxies.
    pub prefix: Bytes,
    /// Key of this proxy.
    pub key: Bytes,
    /// Value of the key.
    pub value: Bytes,
    /// TTL of the key in seconds. The key expires if the proxy stops renewing it.
    pub ttl: i64,
    /// Decodes the value stored by another proxy.
    pub read: fn(&KeyValue) -> Option<Member>,
}
