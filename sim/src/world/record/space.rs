//! Computes the NOSPACE alarms from the committed log, and the entries that they reject. Does not
//! use the members' own rules.

use std::collections::BTreeMap;

use fated_proto::{
    etcdserverpb::{AlarmType, alarm_request::AlarmAction},
    fated::command::command::Body,
};

use crate::world::quota::needs_space;

/// Active NOSPACE alarms by member ID, and whether a member raised the alarm automatically.
#[derive(Debug, Default)]
pub(super) struct AlarmModel(BTreeMap<u64, bool>);

impl AlarmModel {
    /// Applies an alarm request. Automatic requests of members have request ID zero and clear only
    /// alarms that were raised automatically.
    pub fn on_entry(&mut self, request_id: u64, body: &Body) {
        let Body::Alarm(request) = body else { return };
        if request.alarm != AlarmType::Nospace as i32 {
            return;
        }
        let by_member = request_id == 0;
        match request.action() {
            AlarmAction::Get => {}
            AlarmAction::Activate => {
                self.0.entry(request.member_id).or_insert(by_member);
            }
            AlarmAction::Deactivate => self.0.retain(|member, raised_by_member| {
                let is_meant = request.member_id == 0 || request.member_id == *member;
                !is_meant || (by_member && !*raised_by_member)
            }),
        }
    }

    /// Returns the members with an active alarm, in order.
    pub fn members(&self) -> Vec<u64> {
        self.0.keys().copied().collect()
    }

    /// Returns true if an active alarm rejects the entry.
    pub fn rejects(&self, body: &Body) -> bool {
        let needs_space = matches!(body, Body::Put(_) | Body::LeaseGrant(_))
            || matches!(body, Body::Txn(txn) if needs_space(txn));
        needs_space && !self.0.is_empty()
    }
}
