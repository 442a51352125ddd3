//! Window of unacknowledged append messages to one follower, limited by count and by bytes.
//!
//! Invariants: indexes increase from front to back. `bytes` is the sum over all messages.

use std::collections::VecDeque;

use crate::kernel::LogIndex;

/// Window of unacknowledged appends.
#[derive(Clone, Debug)]
pub struct Inflights {
    /// Last index and entry bytes of each message.
    window: VecDeque<(LogIndex, usize)>,
    bytes: usize,
    count_max: usize,
    bytes_max: usize,
}

impl Inflights {
    /// Creates an empty window.
    pub fn new(count_max: usize, bytes_max: usize) -> Self {
        assert!(count_max > 0, "a window must hold one message");
        Self {
            window: VecDeque::new(),
            bytes: 0,
            count_max,
            bytes_max,
        }
    }

    /// Adds a message whose last entry is `last`.
    pub fn add(&mut self, last: LogIndex, bytes: usize) {
        assert!(!self.is_full(), "an append was sent into a full window");
        assert!(
            self.window.back().is_none_or(|(index, _)| *index < last),
            "appends leave in log order"
        );
        self.window.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Removes the messages acknowledged by a reply for `index`.
    pub fn free_to(&mut self, index: LogIndex) {
        while let Some((_, bytes)) = self.window.pop_front_if(|(last, _)| *last <= index) {
            self.bytes -= bytes;
        }
    }

    /// Removes all messages.
    pub fn clear(&mut self) {
        self.window.clear();
        self.bytes = 0;
    }

    /// Returns true if no further message may be sent. The last message may exceed the byte limit.
    pub fn is_full(&self) -> bool {
        self.window.len() >= self.count_max || (self.bytes_max > 0 && self.bytes >= self.bytes_max)
    }

    /// Returns the number of unacknowledged messages.
    pub fn count(&self) -> usize {
        self.window.len()
    }

    /// Returns the unacknowledged entry bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_and_bytes_fill_the_window() {
        let mut window = Inflights::new(3, 10);
        window.add(LogIndex::new(1), 4);
        window.add(LogIndex::new(2), 5);
        assert!(
            !window.is_full(),
            "nine of ten bytes, two of three messages"
        );
        window.add(LogIndex::new(5), 1);
        assert!(window.is_full());
        window.free_to(LogIndex::new(4));
        assert_eq!((window.count(), window.bytes()), (1, 1));
        window.add(LogIndex::new(6), 100);
        assert!(
            window.is_full(),
            "one message may overshoot, then the window is full"
        );
        window.free_to(LogIndex::new(6));
        assert_eq!((window.count(), window.bytes()), (0, 0));
    }
}
