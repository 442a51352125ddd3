//! Sends calls and opens watch streams at members that are still catching up, and gives them up
//! soon. The monitors and the count of calls check that nothing is left of them.

use fated_core::kernel::{Credentials, Event, Request, StreamId};
use fated_proto::etcdserverpb as rpc;

use crate::world::{cluster::SimCluster, env::Environment, hosts::Hosts, work::requests};

/// First id of the streams. Does not overlap with those of watchers, recipes and the proxy.
const FIRST_STREAM_ID: u64 = 1 << 45;
/// Time between two attempts at any member.
const INTERVAL_NANOS: u64 = 40_000_000;
/// Maximum time until an attempt is given up.
const WAIT_NANOS_MAX: u64 = 60_000_000;

/// Attempts of impatient clients.
#[derive(Default, Debug)]
pub struct EarlyCancels {
    count: u64,
    send_at: u64,
}

impl EarlyCancels {
    /// Starts the next attempt if one is due. Called after each turn of a member.
    pub fn poll_member(&mut self, sim: &mut SimCluster<'_>, at: usize) {
        let (env, hosts) = (&mut *sim.env, &mut *sim.hosts);
        let is_behind = !hosts[at].serving || hosts[at].receives_snapshot;
        let is_enabled = env.plan.circumstances.early_cancels && !env.faults_ended();
        if !is_enabled || !is_behind || env.now() < self.send_at {
            return;
        }
        self.send_at = env.now() + INTERVAL_NANOS;
        self.count += 1;
        let entropy = &mut hosts[at].entropy;
        let (kind, wait) = (entropy.below(8), entropy.below(WAIT_NANOS_MAX));
        let credentials = Credentials {
            // A drill permits no error about a missing leader.
            require_leader: entropy.one_in(3) && !env.plan.failover.is_drill,
            ..sim.workload.clients.direct_credentials()
        };
        // The health probes of a member itself are answered before it has any data.
        let request = match kind {
            0 => requests::read("a".to_owned(), b"z".to_vec()),
            1 => Request::LeaseLeases(rpc::LeaseLeasesRequest {}),
            2 => Request::HashKv(rpc::HashKvRequest { revision: 0 }),
            3 => Request::SnapshotOpen,
            4 => Request::LeaseTimeToLive(rpc::LeaseTimeToLiveRequest { id: 7, keys: true }),
            5 if env.plan.circumstances.leader_calls => Request::MemberUpdate(Default::default()),
            _ => return self.open_stream(env, hosts, at, credentials, wait),
        };
        env.counters
            .hit("untidy: call given up at a member that catches up");
        let call = hosts.call_as(env, at, credentials, request);
        hosts.deliver_after(env, wait, at, Event::Cancel { call });
    }

    fn open_stream(
        &self,
        env: &mut Environment,
        hosts: &mut Hosts,
        at: usize,
        credentials: Credentials,
        wait: u64,
    ) {
        env.counters
            .hit("untidy: stream closed at a member that catches up");
        let stream = StreamId::new(FIRST_STREAM_ID + self.count);
        let create = rpc::WatchCreateRequest {
            key: "a".into(),
            range_end: "z".into(),
            ..Default::default()
        };
        let create = rpc::watch_request::RequestUnion::CreateRequest(create);
        let opened = Event::StreamOpened {
            stream,
            credentials,
        };
        hosts.deliver(env, at, opened);
        hosts.deliver(env, at, requests::watch_request_event(stream, create));
        hosts.deliver_after(env, wait, at, Event::StreamClosed { stream });
    }
}
