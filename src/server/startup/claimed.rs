//! Stops a new single member at whose peer URL another cluster has a member.
//!
//! `kubeadm upgrade` writes flags that name only the own node. If that node loses its data, it
//! founds a cluster under another id, and would serve an empty store to its API server. The dials
//! of its former peers are the only sign of that.
//!
//! Invariant: a dial stops no member that has started with data or has another member.

use std::time::Duration;

use fated_core::{
    kernel::{Credentials, Event, Fault, MemberId, Request, Response, Signal},
    node::{Node, OUTDATED_PREFIX},
};
use fated_proto::etcdserverpb::{MemberListRequest, StatusRequest};
use tokio::{sync::mpsc::UnboundedSender, time::timeout};

use super::{
    fallback::{InitialPeers, RestartFailure},
    storage::Store,
};
use crate::{
    api::Handle,
    config::{ServerConfig, urls::Url},
    host::links::Links,
};

/// Time after the founding in which a dial stops the member. The former peers may be starting too.
/// Later, the new cluster may be in use, and a wrong address in another one must not end it.
const CLAIM_PERIOD: Duration = Duration::from_secs(600);

/// Returns true if dials are authenticated, and the operator has not requested a new cluster by
/// another token or by force.
fn accepts_claims(config: &ServerConfig) -> bool {
    let peers = config.security.peers.as_ref();
    peers.is_some_and(|tls| tls.client_cert_auth)
        && config.listen_peer.iter().all(Url::is_secure)
        && config.has_default_token()
        && !config.node.force_new_cluster
}

/// Returns true if the new cluster has grown, or has keys and was dialed under its own member id.
/// A second member sends such a dial if it was started as an initial one instead of being added.
/// Also returns true if a call fails, so that the next dial decides.
async fn is_in_use(handle: &Handle, dialed: MemberId) -> bool {
    let call = |request| handle.call(Credentials::MEMBER, request);
    let members = call(Request::MemberList(MemberListRequest::default())).await;
    let Ok(Response::Status(status)) = call(Request::Status(StatusRequest::default())).await else {
        return true;
    };
    let header = status.header.unwrap_or_default();
    !matches!(members, Ok(Response::MemberList(list)) if list.members.len() <= 1)
        || (header.member_id == dialed.get() && header.revision > 1)
}

/// Starts a task that waits for a dial of another cluster, if this member founds a cluster alone.
pub(super) fn watch(
    (config, node): (&ServerConfig, &Node<Store>),
    links: &Links,
    (handle, signals): (&Handle, &UnboundedSender<Event>),
    failure: &RestartFailure,
) {
    let machine = node.machine();
    let founds = |peers: InitialPeers| peers.is_alone() && peers.defines(machine.cluster().id());
    let is_new = machine.applied_index().is_zero() && InitialPeers::new(config).is_ok_and(founds);
    if !is_new || !accepts_claims(config) {
        return;
    }
    let (mut dials, handle) = (links.foreign_dials(), handle.clone());
    let (signals, failure) = (signals.clone(), failure.clone());
    tokio::spawn(timeout(CLAIM_PERIOD, async move {
        let dial = loop {
            dials.changed().await.ok()?;
            let dial = (*dials.borrow_and_update())?;
            if !is_in_use(&handle, dial.receiver).await {
                break dial;
            }
        };
        failure.set(Fault::State(format!(
            "{OUTDATED_PREFIX}: it has founded a new cluster in an empty directory, but cluster \
             {:x} has member {:x} at its peer URL. If this directory has the keys that you need, \
             stop the members of that cluster, and start once with --force-new-cluster. If that \
             cluster has them, move the directory away, and start with all members in \
             --initial-cluster and --initial-cluster-state=existing",
            dial.cluster.get(),
            dial.receiver.get()
        )));
        signals.send(Event::Signal(Signal::Terminate)).ok()
    }));
}
