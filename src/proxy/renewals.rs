//! Combines the keep-alives of clients for the same lease. One renewal at a time is sent to a
//! member.
//!
//! Invariant: a keep-alive is answered by a renewal that was sent after the keep-alive arrived. The
//! TTL in the response therefore does not begin earlier than the client assumes.

use std::collections::BTreeMap;

use fated_core::kernel::{CallId, TokenDigest};

/// Token digest of the client, and ID of the lease.
pub(super) type RenewalKey = (Option<TokenDigest>, i64);

/// Running renewals.
#[derive(Debug, Default)]
pub(super) struct Renewals {
    open: BTreeMap<RenewalKey, RenewalCalls>,
    /// Key of each call in `open`.
    by_call: BTreeMap<CallId, RenewalKey>,
    /// Number of keep-alives answered by the renewal for another one.
    pub joined: u64,
}

#[derive(Debug, Default)]
struct RenewalCalls {
    /// Calls answered by the running renewal.
    in_flight: Vec<CallId>,
    /// Calls that arrived later and need the next renewal.
    next: Vec<CallId>,
}

impl Renewals {
    /// Adds a keep-alive. Returns true if a renewal must be sent to a member.
    pub fn add(&mut self, key: RenewalKey, call: CallId) -> bool {
        let is_first = !self.open.contains_key(&key);
        self.by_call.insert(call, key);
        let renewal = self.open.entry(key).or_default();
        match is_first {
            true => renewal.in_flight.push(call),
            false => renewal.next.push(call),
        }
        is_first
    }

    /// Removes a cancelled call.
    pub fn cancel(&mut self, call: CallId) {
        if let Some(key) = self.by_call.remove(&call)
            && let Some(renewal) = self.open.get_mut(&key)
        {
            renewal.in_flight.retain(|item| *item != call);
            renewal.next.retain(|item| *item != call);
        }
    }

    /// Returns the calls that the completed renewal answers, and whether another renewal must be
    /// sent.
    pub fn on_response(&mut self, key: RenewalKey) -> (Vec<CallId>, bool) {
        let Some(mut renewal) = self.open.remove(&key) else {
            return (Vec::new(), false);
        };
        let answered = std::mem::take(&mut renewal.in_flight);
        for call in &answered {
            self.by_call.remove(call);
        }
        self.joined += answered.len().saturating_sub(1) as u64;
        let more = !renewal.next.is_empty();
        if more {
            renewal.in_flight = std::mem::take(&mut renewal.next);
            self.open.insert(key, renewal);
        }
        (answered, more)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_callers_wait_for_the_next_renewal() {
        let mut renewals = Renewals::default();
        let (key, call) = ((None, 7), CallId::new);
        assert!(renewals.add(key, call(1)));
        assert!(!renewals.add(key, call(2)));
        assert!(!renewals.add(key, call(3)));
        assert!(renewals.add((None, 8), call(4)), "another lease");
        assert_eq!(renewals.on_response(key), (vec![call(1)], true));
        renewals.cancel(call(3));
        assert_eq!(renewals.on_response(key), (vec![call(2)], false));
        assert!(renewals.add(key, call(5)));
        assert_eq!(renewals.joined, 0);
        assert!(renewals.by_call.keys().eq(&[call(4), call(5)]));
    }
}
