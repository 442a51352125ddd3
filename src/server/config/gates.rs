//! Feature gates with etcd's names.

use std::collections::BTreeMap;

use super::values::parse_bool;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Alpha,
    Beta,
}

/// Name, stage and default of each gate.
const GATES: &[(&str, Stage, bool)] = &[
    ("CompactHashCheck", Stage::Alpha, false),
    ("FastLeaseKeepAlive", Stage::Beta, true),
    ("InitialCorruptCheck", Stage::Alpha, false),
    ("LeaseCheckpoint", Stage::Alpha, false),
    ("LeaseCheckpointPersist", Stage::Alpha, false),
    ("PriorityRequest", Stage::Alpha, false),
    ("SetMemberLocalAddr", Stage::Alpha, false),
    ("StopGRPCServiceOnDefrag", Stage::Alpha, false),
    ("TxnModeWriteWithSharedBuffer", Stage::Beta, true),
];

/// Gates that are accepted without effect.
const INERT_GATES: [&str; 4] = [
    "FastLeaseKeepAlive",
    "PriorityRequest",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

/// Gates that set all gates of a stage.
const STAGE_GATES: [(&str, Stage); 2] = [("AllAlpha", Stage::Alpha), ("AllBeta", Stage::Beta)];

/// State of all feature gates.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FeatureGates {
    enabled: BTreeMap<&'static str, bool>,
}

impl Default for FeatureGates {
    fn default() -> Self {
        let enabled = GATES
            .iter()
            .map(|(name, _, is_enabled)| (*name, *is_enabled))
            .collect();
        Self { enabled }
    }
}

impl FeatureGates {
    /// Parses `Name=true,Name=false`. The gate of a feature takes precedence over that of its
    /// stage.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut overrides: BTreeMap<&str, bool> = BTreeMap::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let name = name.trim();
            if !part.contains('=') {
                return Err(format!("missing bool value for {name}"));
            }
            let value = value.trim();
            let is_enabled = parse_bool(value).ok_or_else(|| {
                format!(
                    "invalid value of {name}={value}, err: strconv.ParseBool: parsing {value:?}: \
                     invalid syntax"
                )
            })?;
            let stage_gate = STAGE_GATES.iter().map(|stage_gate| stage_gate.0);
            let known: Vec<&str> = stage_gate
                .chain(GATES.iter().map(|known| known.0))
                .collect();
            if !known.contains(&name) {
                let known = known.join(", ");
                return Err(format!(
                    "unrecognized feature gate: {name}; valid gates are {known}"
                ));
            }
            overrides.insert(name, is_enabled);
        }
        let mut gates = Self::default();
        for (stage_gate, stage) in STAGE_GATES {
            let Some(is_enabled) = overrides.get(stage_gate) else {
                continue;
            };
            for (name, _, _) in GATES.iter().filter(|known| known.1 == stage) {
                gates.enabled.insert(name, *is_enabled);
            }
        }
        for (name, _, _) in GATES {
            if let Some(is_enabled) = overrides.get(name) {
                gates.enabled.insert(name, *is_enabled);
            }
        }
        Ok(gates)
    }

    /// Returns true if a feature is enabled.
    pub fn enabled(&self, name: &str) -> bool {
        *self
            .enabled
            .get(name)
            .expect("gates are named in the table")
    }

    /// Returns all gates with their states, ordered by name.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, bool)> {
        self.enabled
            .iter()
            .map(|(name, is_enabled)| (*name, *is_enabled))
    }

    /// Returns the gates that differ from their defaults, ordered by name.
    pub fn non_default(&self) -> Vec<String> {
        let defaults = Self::default();
        let non_default = self
            .all()
            .filter(|(name, is_enabled)| defaults.enabled(name) != *is_enabled);
        non_default
            .map(|(name, is_enabled)| format!("{name}={is_enabled}"))
            .collect()
    }

    /// Returns the gates that differ from their defaults and have no effect.
    pub(super) fn inert(&self) -> Vec<&'static str> {
        let defaults = Self::default();
        let is_changed = |name: &&str| self.enabled(name) != defaults.enabled(name);
        INERT_GATES.into_iter().filter(is_changed).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gates_are_read_by_etcds_rules() {
        let gates =
            FeatureGates::parse("InitialCorruptCheck=true, FastLeaseKeepAlive = 0,").unwrap();
        assert!(gates.enabled("InitialCorruptCheck") && !gates.enabled("FastLeaseKeepAlive"));
        assert_eq!(
            gates.non_default(),
            ["FastLeaseKeepAlive=false", "InitialCorruptCheck=true"]
        );
        let all = FeatureGates::parse("CompactHashCheck=false,AllAlpha=true").unwrap();
        assert!(all.enabled("PriorityRequest") && !all.enabled("CompactHashCheck"));
        assert!(FeatureGates::parse("").unwrap().non_default().is_empty());
    }

    #[test]
    fn wrong_gates_are_refused_in_etcds_words() {
        for (text, reason) in [
            (
                "Nope=true",
                "unrecognized feature gate: Nope; valid gates are AllAlpha, ",
            ),
            ("AllAlpha", "missing bool value for AllAlpha"),
            (
                "AllAlpha=yes",
                "invalid value of AllAlpha=yes, err: strconv.ParseBool: parsing \"yes\": invalid \
                 syntax",
            ),
        ] {
            let refused = FeatureGates::parse(text).unwrap_err();
            assert!(refused.starts_with(reason), "{refused}");
        }
    }
}
