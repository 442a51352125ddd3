//! Counts the moments of a run, and returns the faults that start at each.
//!
//! The faults come from a random schedule or from a list of targets. A random fault gets the
//! target that it has hit, so that the faults of any run can be saved and replayed. All clusters
//! of a run share one source.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use fated_checker::mistakes::{key_pattern, matches_pattern};

use crate::{
    schedule::{FaultSchedule, Trigger},
    script::{FaultTarget, Moment, TargetedFault},
};

/// Number of different keys that are counted. Further ones are counted by their patterns.
const KEYS_MAX: usize = 20_000;
/// Length from which a key is counted by its pattern.
const KEY_BYTES_MAX: usize = 256;

/// Reference to the source of a run.
#[derive(Clone)]
pub(crate) struct SharedSource(Arc<Mutex<FaultSource>>);

impl SharedSource {
    pub fn new(source: FaultSource) -> Self {
        Self(Arc::new(Mutex::new(source)))
    }

    pub fn lock(&self) -> MutexGuard<'_, FaultSource> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The faults of a run that have not started, and the moments so far.
#[derive(Default)]
pub(crate) struct FaultSource {
    random: Option<FaultSchedule>,
    /// Moments of the run without faults. Targets omit the parts of keys that it lacks.
    baseline: Option<SharedSource>,
    /// Faults with targets, each with the number of its matches.
    aimed: Vec<(TargetedFault, u64)>,
    /// Number of moments, by kind and escaped key.
    pub counts: BTreeMap<(Moment, String), u64>,
    /// Patterns of the keys that are locks or have renewed leases.
    pub leased: BTreeMap<String, LeasedPattern>,
}

/// Use of the keys with one pattern.
#[derive(Clone, Copy)]
pub(crate) struct LeasedPattern {
    /// TTL in seconds.
    pub ttl: i64,
    pub is_lock: bool,
}

impl FaultSource {
    pub fn with_baseline(mut self, baseline: SharedSource) -> Self {
        self.baseline = Some(baseline);
        self
    }

    pub fn random(schedule: FaultSchedule) -> Self {
        let random = Some(schedule);
        Self {
            random,
            ..Self::default()
        }
    }

    pub fn aimed(faults: &[TargetedFault]) -> Self {
        let aimed = faults.iter().map(|fault| {
            (
                TargetedFault {
                    drawn: None,
                    ..fault.clone()
                },
                0,
            )
        });
        let aimed = aimed.collect();
        Self {
            aimed,
            ..Self::default()
        }
    }

    /// Counts a moment and these triggers of the random schedule. Returns the faults that start.
    pub fn advance(&mut self, at: Moment, key: &[u8], triggers: &[Trigger]) -> Vec<TargetedFault> {
        let text = key.escape_ascii().to_string();
        let mut faults = Vec::new();
        for (fault, count) in &mut self.aimed {
            if fault.target.at == at && matches_pattern(&fault.target.key, &text) {
                *count += 1;
                faults.extend((*count == fault.target.nth).then(|| fault.clone()));
            }
        }
        let is_kept = self.counts.len() < KEYS_MAX && key.len() < KEY_BYTES_MAX;
        let text = if is_kept { text } else { key_pattern(key) };
        if self.counts.len() < 2 * KEYS_MAX {
            *self.counts.entry((at, text)).or_default() += 1;
        }
        for trigger in triggers {
            if let Some(drawn) = self.random.as_mut().and_then(|it| it.advance(*trigger)) {
                faults.push(TargetedFault {
                    kind: drawn.kind,
                    target: self.target(at, key),
                    duration: drawn.duration,
                    member: drawn.member,
                    drawn: Some(drawn),
                });
            }
        }
        faults
    }

    /// Returns the target that selects the latest moment with this key.
    pub fn target(&self, at: Moment, key: &[u8]) -> FaultTarget {
        let key = match &self.baseline {
            _ if key.is_empty() => "*".to_owned(),
            Some(baseline) => self.without_random_parts(key_pattern(key), &baseline.lock()),
            None => key_pattern(key),
        };
        let nth = self.count(at, &key).max(1);
        FaultTarget { at, key, nth }
    }

    /// Generalizes a pattern if its key may replace one of the baseline. If this run has used all
    /// such keys, it is an additional one, such as that of an error path.
    fn without_random_parts(&self, pattern: String, baseline: &Self) -> String {
        let wider = baseline.generalize(&pattern);
        if wider == pattern {
            return pattern;
        }
        let similar = (baseline.counts.keys()).filter(|(_, key)| matches_pattern(&wider, key));
        let similar =
            BTreeSet::from_iter(similar.map(|(at, key)| (*at, key_pattern(key.as_bytes()))));
        match similar.iter().any(|(at, key)| self.count(*at, key) == 0) {
            true => wider,
            false => pattern,
        }
    }

    /// Replaces each part of a pattern from another run with `*` unless a key of this run has it.
    /// Such a part is random, although it has no digit.
    pub fn generalize(&self, pattern: &str) -> String {
        let parts = pattern.split('/').enumerate().map(|(index, part)| {
            let mut known = self
                .counts
                .keys()
                .filter_map(|(_, key)| key.split('/').nth(index));
            if known.any(|other| matches_pattern(part, other)) {
                part
            } else {
                "*"
            }
        });
        Vec::from_iter(parts).join("/")
    }

    /// Returns the number of moments whose key matches a pattern.
    pub fn count(&self, at: Moment, pattern: &str) -> u64 {
        let prefix = pattern.split('*').next().unwrap_or_default();
        let counts = self.counts.range((at, prefix.to_owned())..);
        let counts =
            counts.take_while(|((moment, key), _)| *moment == at && key.starts_with(prefix));
        let counts = counts.filter(|((_, key), _)| matches_pattern(pattern, key));
        counts.map(|(_, count)| count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::FaultKind;

    /// Goal: a target that one run has recorded selects the same call in a run with other ids and
    /// other concurrent calls.
    #[test]
    fn a_target_does_not_depend_on_ids_or_other_calls() {
        let mut first = FaultSource::default();
        for key in ["t-81f3/jobs/1", "t-81f3/count", "t-81f3/jobs/2"] {
            first.advance(Moment::Put, key.as_bytes(), &[]);
        }
        let target = first.target(Moment::Put, b"t-81f3/jobs/2");
        assert_eq!(target.to_string(), "the second put on `t-*/jobs/*`");
        let fault = TargetedFault::new(FaultKind::LostResponse, target.at, &target.key, target.nth);
        let mut second = FaultSource::aimed(&[fault]);
        let calls = [
            (Moment::Get, "t-07/jobs/1"),
            (Moment::Put, "t-07/jobs/8"),
            (Moment::Put, "t-07/other"),
            (Moment::Put, "t-07/jobs/9"),
            (Moment::Put, "t-07/jobs/10"),
        ];
        let started = calls.map(|(at, key)| second.advance(at, key.as_bytes(), &[]).len());
        assert_eq!(started, [0, 0, 0, 1, 0]);
        assert_eq!(second.generalize("xkqwz/jobs/*"), "*/jobs/*");
    }

    #[test]
    fn a_target_is_generalized_only_if_its_key_replaces_one_of_the_baseline() {
        for (known, keys, expected) in [
            ("jobs/1", ["jobs/1", "errors/last"], ("errors/last", 1)),
            ("qwert/job", ["xkqwz/job", "ilkvx/job"], ("*/job", 2)),
        ] {
            let mut baseline = FaultSource::default();
            baseline.advance(Moment::Put, known.as_bytes(), &[]);
            let mut source = FaultSource::default().with_baseline(SharedSource::new(baseline));
            for key in keys {
                source.advance(Moment::Put, key.as_bytes(), &[]);
            }
            let target = source.target(Moment::Put, keys[1].as_bytes());
            assert_eq!((target.key.as_str(), target.nth), expected);
        }
    }
}
