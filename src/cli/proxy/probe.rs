//! Detects a current member that stays connected but cannot serve.
//!
//! The requests of clients do not show this reliably: a member without a quorum still answers
//! serializable reads, and fails other calls only after most clients have cancelled them.
//!
//! The probe renews a lease that cannot exist. That needs a quorum, fails at a learner, and adds no
//! line to the audit log. The proxy keeps its member while no other one serves, for example during
//! an election.

use std::{sync::Arc, time::Duration};

use fated_core::kernel::{Credentials, Request};
use fated_proto::etcdserverpb::LeaseKeepAliveRequest;
use fated_proxy::ProxyEvent;
use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::sync::mpsc::UnboundedSender;

use super::upstream::{MemberConnection, MemberPool, forward};

/// Pause between two probes. Together with the timeout, it lets a lease of 10 seconds survive.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which a member must respond. Covers an election with the default timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Probes the current member periodically, and reports its failure if another member serves.
pub(super) async fn probe_members(pool: Arc<MemberPool>, events: UnboundedSender<ProxyEvent>) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let members = pool.in_failover_order();
        let Some(((endpoint, current), others)) = members.split_first() else {
            continue;
        };
        if others.is_empty() || passes_probe(&pool, current).await {
            continue;
        }
        let mut probes = FuturesUnordered::new();
        for (_, other) in others {
            probes.push(passes_probe(&pool, other));
        }
        while let Some(has_passed) = probes.next().await {
            if has_passed {
                let endpoint = *endpoint;
                let _ = events.send(ProxyEvent::Unreachable { endpoint });
                break;
            }
        }
    }
}

/// Returns true if the member responds in time. A rejection for lack of a user counts, because a
/// member confirms it with a quorum.
async fn passes_probe(pool: &MemberPool, member: &MemberConnection) -> bool {
    let request = Request::LeaseKeepAlive(LeaseKeepAliveRequest { id: 0 });
    let anonymous = Credentials::default();
    let renewal = forward(pool, member, &anonymous, request);
    match tokio::time::timeout(PROBE_TIMEOUT, renewal).await {
        Ok(Ok(_)) => true,
        Ok(Err(failure)) => !failure.is_member_failure(),
        Err(_) => false,
    }
}
