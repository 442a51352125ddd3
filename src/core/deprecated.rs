//! Earlier names of methods and variants, for programs that use them.

#![allow(non_upper_case_globals)]

use std::collections::BTreeSet;

use fated_proto::etcdserverpb::AlarmType;

use crate::{
    apply::{Alarms, ApplyError, StateMachine},
    backend::{Backend, View},
    check::chunks::RangeStreamCursor,
    host::wire::{DecodedHandshake, Handshake, HandshakeVerdict},
    kernel::{
        Access, ApiError, BackendSize, ClusterId, Context, Identity, Instant, IoQueue, LeaseId,
        LogIndex, MemberId, RangeChunk,
    },
    lease::Lessor,
    membership::Cluster,
    mvcc::{PartLimits, RangeQuery, RangeWalk, ReadError, Store, WalkResult, WriteTxn},
    node::{
        Node,
        applier::{Applier, waste::DefragmentSchedule},
        frontend::{Frontend, InflightLoad, StartupState},
        mail::Mail,
    },
    wal::Encoder,
    watch::Hub,
};

#[doc(hidden)]
impl Alarms {
    #[deprecated = "use `is_raised`"]
    pub fn stands(&self, member: MemberId, kind: AlarmType) -> bool {
        self.is_raised(member, kind)
    }
}

#[doc(hidden)]
impl<B: Backend> StateMachine<B> {
    #[deprecated = "use `continue_walk`"]
    pub fn walk_on(&self, walk: &mut RangeWalk, part: PartLimits) -> Result<bool, ApplyError> {
        self.continue_walk(walk, part)
    }
}

#[doc(hidden)]
impl Lessor {
    #[deprecated = "use `postpone`"]
    pub fn put_off(&mut self, now: Instant, until: Instant, leases: &BTreeSet<LeaseId>) {
        self.postpone(now, until, leases)
    }
}

#[doc(hidden)]
impl Cluster {
    #[deprecated = "use `record_removals`"]
    pub fn unsettle<B: Backend>(
        &mut self,
        view: &mut View<B>,
        before: &BTreeSet<MemberId>,
        index: LogIndex,
    ) {
        self.record_removals(view, before, index)
    }

    #[deprecated = "use `apply_force_new_cluster`"]
    pub fn apply_alone<B: Backend>(
        &mut self,
        view: &mut View<B>,
        id: MemberId,
    ) -> Result<(), ApiError> {
        self.apply_force_new_cluster(view, id)
    }
}

#[doc(hidden)]
impl Store {
    #[deprecated = "use `range_encoded`"]
    pub fn walked<B: Backend>(
        &self,
        view: &View<B>,
        query: &RangeQuery<'_>,
    ) -> Result<WalkResult, ReadError> {
        self.range_encoded(view, query)
    }
}

#[doc(hidden)]
impl<B: Backend> WriteTxn<'_, B> {
    #[deprecated = "use `range_encoded`"]
    pub fn walked(&self, query: &RangeQuery<'_>) -> Result<WalkResult, ReadError> {
        self.range_encoded(query)
    }
}

#[doc(hidden)]
impl Encoder {
    #[deprecated = "use `has_space`"]
    pub fn has_room(&self, upcoming: u64) -> bool {
        self.has_space(upcoming)
    }
}

#[doc(hidden)]
impl Hub {
    #[deprecated = "use `needs_catch_up`"]
    pub fn wants_catch_up(&self) -> bool {
        self.needs_catch_up()
    }
}

#[doc(hidden)]
impl Frontend {
    #[deprecated = "use `inflight_load`"]
    pub fn crowd(&self) -> InflightLoad {
        self.inflight_load()
    }

    #[deprecated = "use `set_startup_state`"]
    pub fn begin_with(&mut self, startup_state: StartupState) {
        self.set_startup_state(startup_state)
    }
}

#[doc(hidden)]
impl<B: Backend> Node<B> {
    #[deprecated = "use `inflight_load`"]
    pub fn crowd(&self) -> InflightLoad {
        self.inflight_load()
    }
}

#[doc(hidden)]
impl<B: Backend> Applier<B> {
    #[deprecated = "use `report_load`"]
    pub fn tell_load(&self, cx: &mut Context<'_, Mail>) {
        self.report_load(cx)
    }
}

#[doc(hidden)]
impl DefragmentSchedule {
    #[deprecated = "use `on_written`"]
    pub fn pay(&mut self, put_bytes: usize) {
        self.on_written(put_bytes)
    }

    #[deprecated = "use `update`"]
    pub fn weigh(&mut self, size: BackendSize, now: Instant) {
        self.update(size, now)
    }

    #[deprecated = "use `clear`"]
    pub fn on_begun(&mut self) {
        self.clear()
    }

    #[deprecated = "use `on_disk_full`"]
    pub fn on_no_room(&mut self, now: Instant) {
        self.on_disk_full(now)
    }
}

#[doc(hidden)]
impl<'a, M> Context<'a, M> {
    #[deprecated = "use `send`"]
    pub fn tell(&mut self, mail: M) {
        self.send(mail)
    }
}

#[doc(hidden)]
impl IoQueue {
    #[deprecated = "use `Segments`"]
    pub const Keep: Self = Self::Segments;
}

#[doc(hidden)]
impl Identity {
    #[deprecated = "use `Anonymous`"]
    pub const Nobody: Self = Self::Anonymous;
}

#[doc(hidden)]
impl Access {
    #[deprecated = "use `Public`"]
    pub const Anybody: Self = Self::Public;
}

#[doc(hidden)]
impl RangeStreamCursor {
    #[deprecated = "use `next_request`"]
    pub fn question(&self) -> RangeChunk {
        self.next_request()
    }
}

#[doc(hidden)]
impl HandshakeVerdict {
    #[deprecated = "use `Accepted`"]
    pub const Welcome: Self = Self::Accepted;
}

#[doc(hidden)]
impl Handshake {
    #[deprecated = "use `reply`"]
    pub fn answer(decoded: DecodedHandshake, cluster: ClusterId, member: MemberId) -> Self {
        Self::reply(decoded, cluster, member)
    }
}
