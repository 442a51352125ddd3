//! Queue of future events, ordered by time and then by insertion.
//!
//! Items are large, and every step of the simulation reorders the queue. The heap therefore holds
//! only small keys, and items stay at a fixed index until they are taken.

use std::{cmp::Reverse, collections::BinaryHeap};

/// Priority queue of items by time.
#[derive(Debug)]
pub struct Queue<T> {
    /// Time, insertion number and index in `items`.
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    items: Vec<Option<T>>,
    free: Vec<usize>,
    insertions: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            order: BinaryHeap::new(),
            items: Vec::new(),
            free: Vec::new(),
            insertions: 0,
        }
    }
}

impl<T> Queue<T> {
    /// Inserts an item with its due time.
    pub fn enter(&mut self, due: u64, item: T) {
        self.insertions += 1;
        let slot = match self.free.pop() {
            Some(slot) => {
                self.items[slot] = Some(item);
                slot
            }
            None => {
                self.items.push(Some(item));
                self.items.len() - 1
            }
        };
        self.order.push(Reverse((due, self.insertions, slot)));
    }

    /// Returns the time of the next item.
    pub fn next_time(&self) -> Option<u64> {
        self.order.peek().map(|Reverse((due, _, _))| *due)
    }

    /// Removes and returns the next item with its time.
    pub fn take_next(&mut self) -> Option<(u64, T)> {
        let Reverse((due, _, slot)) = self.order.pop()?;
        let item = self.items[slot].take();
        self.free.push(slot);
        Some((due, item.expect("each key refers to an item")))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Goal: items come out in the order of a map keyed by time and insertion number.
        #[test]
        fn items_are_ordered_by_time_and_insertion(
            steps in prop::collection::vec(prop::option::of(0..9_u64), 0..99),
        ) {
            let (mut queue, mut map) = (Queue::default(), BTreeMap::new());
            for (number, step) in steps.into_iter().enumerate() {
                match step {
                    Some(due) => {
                        queue.enter(due, number);
                        map.insert((due, number), number);
                    }
                    None => {
                        let next = map.pop_first().map(|((due, _), item)| (due, item));
                        prop_assert_eq!(queue.take_next(), next);
                    }
                }
                let next = map.first_key_value().map(|((due, _), _)| *due);
                prop_assert_eq!(queue.next_time(), next);
            }
        }
    }
}
