//! Alarms: replicated flags per member that restrict writes until they are cleared.
//!
//! An alarm raised by a client is cleared only by a client request. An alarm raised by a member
//! itself, recognized by request id zero, may also be cleared by a member. Both decisions depend
//! only on the log.
//!
//! ```text
//! key := member u64 | kind i32 (big-endian)      value := nothing, or one byte 1: by a member
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use bytes::Bytes;
use fated_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, alarm_request::AlarmAction,
};

use super::{Notice, StateMachine};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::{ApiError, Digest, DiskError, MemberId, RequestId},
};

/// Stored value of an alarm that a member raised itself.
const BY_MEMBER: &[u8] = &[1];
/// Number of alarms at which clients can raise no further one. Clients may use any member id, and
/// every write, status and scrape of the metrics visits all alarms.
const ALARMS_MAX: usize = 256;

/// Raised alarms, keyed by member and kind.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Alarms {
    raised: BTreeMap<(MemberId, i32), AlarmOrigin>,
}

/// Origin of a request to raise or clear an alarm.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AlarmOrigin {
    /// A client request.
    Call,
    /// A proposal that a member made without a client request.
    Member,
}

impl AlarmOrigin {
    fn from_request_id(request: RequestId) -> Self {
        match request == RequestId::ZERO {
            true => Self::Member,
            false => Self::Call,
        }
    }
}

impl Alarms {
    /// Loads the alarms from the backend.
    pub fn load<B: Backend>(view: &View<B>) -> Result<Self, DiskError> {
        let mut raised = BTreeMap::new();
        view.range(Bucket::Alarm, &[], None, &mut |key, value| {
            if let Some(alarm) = decode(key) {
                let cause = match value == BY_MEMBER {
                    true => AlarmOrigin::Member,
                    false => AlarmOrigin::Call,
                };
                raised.insert(alarm, cause);
            }
            ControlFlow::Continue(())
        })?;
        Ok(Self { raised })
    }

    /// Returns true if an alarm of this kind is raised for any member.
    pub fn any(&self, kind: AlarmType) -> bool {
        self.raised.keys().any(|(_, raised)| *raised == kind as i32)
    }

    /// Returns true if an alarm of this kind is raised for this member.
    pub fn is_raised(&self, member: MemberId, kind: AlarmType) -> bool {
        self.raised.contains_key(&(member, kind as i32))
    }

    /// Returns the members with an alarm of this kind that a member raised without a client
    /// request.
    pub fn by_members(&self, kind: AlarmType) -> BTreeSet<MemberId> {
        let own = self.raised.iter().filter(|((_, raised), cause)| {
            *raised == kind as i32 && **cause == AlarmOrigin::Member
        });
        own.map(|((member, _), _)| *member).collect()
    }

    /// Returns the raised alarms of one kind, or of all kinds if `kind` is zero.
    pub fn list(&self, kind: i32) -> Vec<AlarmMember> {
        self.raised
            .keys()
            .filter(|(_, raised)| kind == AlarmType::None as i32 || *raised == kind)
            .map(|(member, alarm)| AlarmMember {
                member_id: member.get(),
                alarm: *alarm,
            })
            .collect()
    }

    /// Returns a hash of the raised alarms and their origins.
    pub fn fingerprint(&self) -> u64 {
        let mut digest = Digest::EMPTY;
        for ((member, kind), cause) in &self.raised {
            digest.number(member.get());
            digest.number(u64::from(kind.cast_unsigned()));
            digest.number(u64::from(*cause == AlarmOrigin::Member));
        }
        digest.value()
    }

    /// Rejects a client request that adds an alarm beyond the limit. Applies only before the
    /// proposal, because members of all versions must agree on the entries of the log.
    pub(crate) fn check_limit(&self, request: &AlarmRequest) -> Result<(), ApiError> {
        let alarm = (MemberId::new(request.member_id), request.alarm);
        let adds = request.action() == AlarmAction::Activate && !self.raised.contains_key(&alarm);
        match adds && self.raised.len() >= ALARMS_MAX {
            true => Err(ApiError::TooManyRequests),
            false => Ok(()),
        }
    }

    /// Returns the alarms that a deactivate request clears. Member zero selects all members.
    fn cleared_by(&self, request: &AlarmRequest, cause: AlarmOrigin) -> Vec<(MemberId, i32)> {
        let member = MemberId::new(request.member_id);
        let is_selected = |(id, kind): &(MemberId, i32)| {
            *kind == request.alarm && (member == MemberId::ZERO || *id == member)
        };
        let may =
            |raised: &AlarmOrigin| cause == AlarmOrigin::Call || *raised == AlarmOrigin::Member;
        self.raised
            .iter()
            .filter(|(alarm, raised)| is_selected(alarm) && may(raised))
            .map(|(alarm, _)| *alarm)
            .collect()
    }
}

impl<B: Backend> StateMachine<B> {
    pub(super) fn alarm(
        &mut self,
        request: &AlarmRequest,
        origin: RequestId,
        notices: &mut Vec<Notice>,
    ) -> AlarmResponse {
        let cause = AlarmOrigin::from_request_id(origin);
        let mut alarms = Vec::new();
        match request.action() {
            AlarmAction::Get => alarms = self.alarms.list(request.alarm),
            AlarmAction::Activate if request.alarm == AlarmType::None as i32 => {}
            AlarmAction::Activate => {
                let alarm = (MemberId::new(request.member_id), request.alarm);
                self.raise(alarm, cause, notices);
                alarms.push(to_wire(alarm));
            }
            AlarmAction::Deactivate => {
                for alarm in self.alarms.cleared_by(request, cause) {
                    self.alarms.raised.remove(&alarm);
                    self.view.delete(Bucket::Alarm, encode(alarm));
                    alarms.push(to_wire(alarm));
                }
                if !alarms.is_empty() {
                    notices.push(Notice::Alarms);
                }
            }
        }
        AlarmResponse {
            header: super::kv::header(self.store.revision()),
            alarms,
        }
    }

    /// Raises an alarm. An alarm that is already raised keeps its cause.
    fn raise(&mut self, alarm: (MemberId, i32), cause: AlarmOrigin, notices: &mut Vec<Notice>) {
        if self.alarms.raised.contains_key(&alarm) {
            return;
        }
        self.alarms.raised.insert(alarm, cause);
        let origin = match cause {
            AlarmOrigin::Call => Bytes::new(),
            AlarmOrigin::Member => Bytes::from_static(BY_MEMBER),
        };
        self.view.put(Bucket::Alarm, encode(alarm), origin);
        notices.push(Notice::Alarms);
    }
}

fn to_wire((member, alarm): (MemberId, i32)) -> AlarmMember {
    AlarmMember {
        member_id: member.get(),
        alarm,
    }
}

fn encode((member, kind): (MemberId, i32)) -> Bytes {
    let mut key = Vec::with_capacity(12);
    key.extend_from_slice(&member.get().to_be_bytes());
    key.extend_from_slice(&kind.to_be_bytes());
    key.into()
}

fn decode(key: &[u8]) -> Option<(MemberId, i32)> {
    let (member, kind) = key.split_at_checked(8)?;
    let member = u64::from_be_bytes(member.try_into().ok()?);
    let kind = i32::from_be_bytes(kind.try_into().ok()?);
    Some((MemberId::new(member), kind))
}

#[cfg(test)]
mod tests;
