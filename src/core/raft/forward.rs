//! Deduplication of forwarded proposals: the leader accepts each at most once, even if the network
//! duplicates the message.
//!
//! A forward is bound to a term, so only one leader can accept it. Within the term it has a
//! sequence number. For each sender and boot, the leader records which of the latest 64 numbers it
//! has seen, and drops older ones.

use std::collections::{BTreeMap, VecDeque};

use crate::kernel::MemberId;

/// Maximum number of boots recorded per sender and term. A duplicate could be accepted only after
/// its sender has restarted this many times within the term.
const BOOTS_MAX: usize = 8;

/// Forwards that a leader has accepted in its term.
#[derive(Clone, Debug, Default)]
pub struct ForwardFilter {
    seen: BTreeMap<MemberId, VecDeque<(u64, SequenceWindow)>>,
}

/// Latest sequence numbers of one boot. Bit `i` is set if `highest - i` was accepted.
#[derive(Clone, Copy, Debug, Default)]
struct SequenceWindow {
    highest: u64,
    bits: u64,
}

impl ForwardFilter {
    /// Returns true if the forward is new, and records it.
    pub fn accept(&mut self, from: MemberId, boot: u64, sequence: u64) -> bool {
        let boots = self.seen.entry(from).or_default();
        if let Some((_, window)) = boots.iter_mut().find(|(known, _)| *known == boot) {
            return window.accept(sequence);
        }
        if boots.len() == BOOTS_MAX {
            boots.pop_front();
        }
        let mut window = SequenceWindow::default();
        let new = window.accept(sequence);
        boots.push_back((boot, window));
        new
    }

    /// Removes all records at the start of a new term.
    pub fn clear(&mut self) {
        self.seen.clear();
    }
}

impl SequenceWindow {
    fn accept(&mut self, sequence: u64) -> bool {
        if sequence > self.highest {
            let step = u32::try_from(sequence - self.highest).unwrap_or(u32::MAX);
            self.bits = self.bits.checked_shl(step).unwrap_or(0) | 1;
            self.highest = sequence;
            return true;
        }
        let bit = u32::try_from(self.highest - sequence).unwrap_or(u32::MAX);
        let mask = 1u64.checked_shl(bit).unwrap_or(0);
        let new = mask != 0 && self.bits & mask == 0;
        self.bits |= mask;
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn no_forwarded_proposal_is_accepted_twice(
            numbers in prop::collection::vec((1u64..3, 1u64..200), 0..200),
        ) {
            let mut forwards = ForwardFilter::default();
            let mut taken = BTreeSet::new();
            for (boot, number) in numbers {
                let newest = taken.range((boot, 0)..=(boot, u64::MAX)).next_back().copied();
                let accepted = forwards.accept(MemberId::new(1), boot, number);
                if accepted {
                    prop_assert!(taken.insert((boot, number)), "{} was taken twice", number);
                } else {
                    let old = newest.is_some_and(|(_, newest)| number + 64 <= newest);
                    prop_assert!(old || taken.contains(&(boot, number)), "{} was lost", number);
                }
            }
        }
    }
}
