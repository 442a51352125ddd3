//! Groups operations with unknown outcome that are interchangeable in the search.
//!
//! Two requests are equivalent if they are equal, or if they differ only in values that no client
//! ever observed. Any order that contains one of them is also valid with the other, so the search
//! tries only the first of each class. Otherwise, a hundred lost puts of one key would give a
//! hundred explanations for one revision, and ten thousand for two.

use std::collections::BTreeMap;

use super::prepare::{Op, PreparedHistory};
use crate::history::*;

/// Equivalence classes of the operations with unknown outcome.
#[derive(Debug, Default)]
pub struct Equivalence {
    classes: BTreeMap<usize, usize>,
}

impl Equivalence {
    /// Classifies all operations with unknown outcome.
    pub fn new(prepared: &PreparedHistory<'_>) -> Equivalence {
        let unknown = || {
            let ops = prepared.ops.iter().enumerate();
            ops.filter(|(_, op)| op.source.ret.is_none())
        };
        if unknown().next().is_none() {
            return Equivalence::default();
        }
        let values = WrittenValues::collect_observed_values(prepared, unknown().map(|(_, op)| op));
        let mut known: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
        let mut classes = BTreeMap::new();
        for (op_index, op) in unknown() {
            let next = known.len();
            let class = *known
                .entry(values.encode_without_unobserved_values(&op.request))
                .or_insert(next);
            classes.insert(op_index, class);
        }
        Equivalence { classes }
    }

    /// Returns the class of the operation at index `op_index`, whose outcome must be unknown.
    pub fn class_of(&self, op_index: usize) -> usize {
        self.classes[&op_index]
    }
}

/// Values of writes with unknown outcome, and whether other operations depend on them.
#[derive(Debug)]
struct WrittenValues {
    /// Values that operations with unknown outcome would write, by key, and whether each was
    /// observed.
    observed: BTreeMap<Text, BTreeMap<Text, bool>>,
    /// Whether an operation depends on values in a way that is not analysed. Then no two values are
    /// interchangeable.
    all_relevant: bool,
}

impl WrittenValues {
    fn collect_observed_values<'p, 'h: 'p>(
        prepared: &'p PreparedHistory<'h>,
        unknown: impl Iterator<Item = &'p Op<'h>>,
    ) -> WrittenValues {
        let mut values = WrittenValues {
            observed: BTreeMap::new(),
            all_relevant: false,
        };
        for part in unknown.flat_map(|op| op.source.request.parts()) {
            if let Request::Put(put) = part {
                let written = values.observed.entry(put.key.clone()).or_default();
                written.insert(put.value.clone(), false);
            }
        }
        let ops = || prepared.ops.iter().map(|op| op.source);
        for part in ops().flat_map(|op| op.request.parts()) {
            match part {
                Request::Range(it) => values.all_relevant |= it.sort_target == SortTarget::Value,
                Request::Txn(txn) => txn.compare.iter().for_each(|it| values.mark_compared(it)),
                _ => (),
            }
        }
        let replies = ops().flat_map(Operation::executed);
        let events = prepared.history.watches.iter().flat_map(events_of);
        let watched = events.flat_map(|event| event.prev_kv.iter().chain([&event.kv]));
        for kv in replies.flat_map(|(_, reply)| reply.pairs()).chain(watched) {
            values.mark_observed(&kv.key, &kv.value);
        }
        values
    }

    /// Marks the value of a comparison. A comparison of order can depend on any value.
    fn mark_compared(&mut self, compare: &Compare) {
        let CompareTarget::Value(value) = &compare.target else {
            return;
        };
        let is_equality = match compare.result {
            CompareResult::Equal | CompareResult::NotEqual => true,
            CompareResult::Greater | CompareResult::Less => false,
        };
        if is_equality && compare.range_end.is_empty() {
            self.mark_observed(&compare.key, value);
        } else {
            self.all_relevant = true;
        }
    }

    fn mark_observed(&mut self, key: &Text, value: &Text) {
        let values = self.observed.get_mut(key);
        if let Some(observed) = values.and_then(|values| values.get_mut(value)) {
            *observed = true;
        }
    }

    /// Returns an encoding of the request with unobserved values removed, and with a flag for each
    /// put that says whether its value was kept.
    fn encode_without_unobserved_values(&self, request: &Request) -> Vec<u8> {
        let mut request = request.clone();
        let mut op_indexes = Vec::new();
        self.clear_values(&mut request, &mut op_indexes);
        serde_json::to_vec(&(request, op_indexes)).expect("requests are serializable")
    }

    fn clear_values(&self, request: &mut Request, op_indexes: &mut Vec<bool>) {
        match request {
            Request::Put(put) => {
                let observed = self
                    .observed
                    .get(&put.key)
                    .and_then(|values| values.get(&put.value));
                let is_relevant = self.all_relevant || put.ignore_value || observed != Some(&false);
                op_indexes.push(is_relevant);
                if !is_relevant {
                    put.value = Text::default();
                }
            }
            Request::Txn(txn) => {
                for op in txn.success.iter_mut().chain(&mut txn.failure) {
                    self.clear_values(op, op_indexes);
                }
            }
            _ => (),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CheckOptions;

    /// Goal: puts that differ only in an unobserved value are equivalent, all others are not.
    /// Method: by hand; the value "2" of key "k" is read, and "3" is used in a comparison.
    #[test]
    fn puts_of_unobserved_values_are_equivalent() {
        let line = |id: u64, request: &str, outcome: &str| {
            format!(
                "{{\"op\":{{\"id\":{id},\"client\":{id},\"call\":{id},{outcome},\
                 \"request\":{request}}}}}\n"
            )
        };
        let unknown = "\"outcome\":\"unknown\"";
        let put = |key: &str, value: &str| {
            format!("{{\"put\":{{\"key\":\"{key}\",\"value\":\"{value}\"}}}}")
        };
        let read = "\"ret\":99,\"outcome\":{\"ok\":{\"header\":{\"revision\":2},\"reply\":{\
                    \"range\":{\"kvs\":[{\"key\":\"k\",\"value\":\"2\"}],\"count\":1}}}}";
        let compare = "{\"txn\":{\"compare\":[{\"key\":\"k\",\"result\":\"equal\",\
                       \"target\":{\"value\":\"3\"}}]}}";
        let mut file = String::new();
        for (id, (key, value)) in [
            ("k", "0"),
            ("k", "1"),
            ("k", "2"),
            ("k", "3"),
            ("j", "2"),
            ("j", "4"),
        ]
        .into_iter()
        .enumerate()
        {
            file += &line(id as u64, &put(key, value), unknown);
        }
        file += &line(6, "{\"range\":{\"key\":\"k\"}}", read);
        file += &line(7, compare, unknown);
        let history = History::read(file.as_bytes()).unwrap();
        let prepared = PreparedHistory::new(&history, &CheckOptions::default()).unwrap();
        let equivalent = Equivalence::new(&prepared);
        let classes: Vec<usize> = (0..6)
            .map(|op_index| equivalent.class_of(op_index))
            .collect();
        assert_eq!(classes, [0, 0, 1, 2, 3, 3]);
    }
}
