//! Policy validation of a chain (RFC 5280, section 6.1, as changed by RFC 9618).
//!
//! There is no configuration for required policies. A chain is therefore rejected only if one of
//! its CAs requires a policy and none is valid from there to the end-entity certificate. This only
//! needs the set of policies expected in the next certificate, and not the graph of the standard.

use std::collections::BTreeSet;

use super::extensions::{ObjectId, Policies};

/// Object identifier of `anyPolicy`, 2.5.29.32.0.
const ANY: ObjectId<'static> = &[0x55, 0x1d, 0x20, 0x00];

/// The policy-related properties of a certificate in a chain.
pub struct PolicyStep<'a> {
    /// Policy extensions of the certificate.
    pub policies: &'a Policies<'a>,
    /// Whether the subject equals the issuer.
    pub is_self_issued: bool,
}

/// Returns true if the policies of a chain are valid. The first step is the certificate directly
/// below the trusted CA.
pub fn are_valid(steps: &[PolicyStep<'_>]) -> bool {
    let all = u64::try_from(steps.len()).expect("the chain length fits in u64") + 1;
    let (mut require, mut inhibit_mappings, mut inhibit_any) = (all, all, all);
    let mut expected = BTreeSet::from([ANY]);
    for (
        position,
        PolicyStep {
            policies,
            is_self_issued,
        },
    ) in steps.iter().enumerate()
    {
        let is_last = position + 1 == steps.len();
        let allows_any = inhibit_any > 0 || (!is_last && *is_self_issued);
        expected = valid(&policies.ids, &expected, allows_any);
        if expected.is_empty() && require == 0 {
            return false;
        }
        if is_last {
            break;
        }
        let has_any = policies
            .mappings
            .iter()
            .any(|pair| [pair.0, pair.1].contains(&ANY));
        match inhibit_mappings {
            0 => policies.mappings.iter().for_each(|(issuer, _)| {
                expected.remove(issuer);
            }),
            _ if has_any && !expected.is_empty() => return false,
            _ => expected = apply_mappings(&policies.mappings, expected),
        }
        for (left, limit) in [
            (&mut require, policies.require),
            (&mut inhibit_mappings, policies.inhibit_mappings),
            (&mut inhibit_any, policies.inhibit_any),
        ] {
            if !is_self_issued {
                *left = left.saturating_sub(1);
            }
            *left = (*left).min(limit.unwrap_or(u64::MAX));
        }
    }
    let is_required = require <= 1
        || steps
            .last()
            .is_some_and(|last| last.policies.require == Some(0));
    !is_required || !expected.is_empty()
}

/// Returns the policies of a certificate that are expected by its issuers.
fn valid<'a>(
    ids: &[ObjectId<'a>],
    expected: &BTreeSet<ObjectId<'a>>,
    allows_any: bool,
) -> BTreeSet<ObjectId<'a>> {
    let named = ids.iter().copied().filter(|policy| *policy != ANY);
    let is_expected = |policy: &ObjectId<'_>| expected.contains(policy) || expected.contains(ANY);
    let mut found: BTreeSet<_> = named.filter(is_expected).collect();
    if ids.contains(&ANY) && allows_any {
        found.extend(expected);
    }
    found
}

/// Replaces policies by the equivalent ones of the subject.
fn apply_mappings<'a>(
    mappings: &[(ObjectId<'a>, ObjectId<'a>)],
    valid: BTreeSet<ObjectId<'a>>,
) -> BTreeSet<ObjectId<'a>> {
    let is_valid = |issuer| valid.contains(issuer) || valid.contains(ANY);
    let applicable = mappings.iter().filter(|(issuer, _)| is_valid(*issuer));
    let subjects: Vec<_> = applicable.map(|(_, subject)| *subject).collect();
    let is_kept = |policy: &ObjectId<'_>| mappings.iter().all(|(issuer, _)| issuer != policy);
    let mut found: BTreeSet<_> = valid.into_iter().filter(is_kept).collect();
    found.extend(subjects);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policies(ids: &[&'static str]) -> Policies<'static> {
        Policies {
            ids: ids.iter().map(|name| name.as_bytes()).collect(),
            ..Policies::default()
        }
    }

    fn check(chain: &[&Policies<'_>]) -> bool {
        let step = |policies| PolicyStep {
            policies,
            is_self_issued: false,
        };
        are_valid(
            &chain
                .iter()
                .map(|policies| step(*policies))
                .collect::<Vec<_>>(),
        )
    }

    /// Goal: policies are only checked if a CA requires them, after the number of certificates that
    /// it specifies.
    #[test]
    fn required_policies_have_to_be_there() {
        let (none, a, b) = (policies(&[]), policies(&["a"]), policies(&["b"]));
        assert!(check(&[&none, &none]) && check(&[&a, &none]) && check(&[&a, &b]));
        let requires = |ids, after| Policies {
            require: Some(after),
            ..policies(ids)
        };
        assert!(!check(&[&requires(&[], 0), &none]));
        assert!(!check(&[&requires(&["a"], 0), &none]));
        assert!(!check(&[&requires(&["a"], 0), &b]));
        assert!(check(&[&requires(&["a"], 0), &a]));
        assert!(check(&[&requires(&["a"], 3), &none]));
        assert!(!check(&[&requires(&["a"], 1), &a, &none]));
        assert!(!check(&[&requires(&[], 0)]) && check(&[&requires(&["a"], 0)]));
    }

    #[test]
    fn any_policy_and_mappings_count_until_they_are_inhibited() {
        let any = || Policies {
            ids: vec![ANY],
            require: Some(0),
            ..Policies::default()
        };
        let (a, b) = (policies(&["a"]), policies(&["b"]));
        assert!(check(&[&any(), &a]));
        let last = Policies {
            ids: vec![ANY],
            ..Policies::default()
        };
        assert!(check(&[&any(), &last]));
        assert!(!check(&[
            &Policies {
                inhibit_any: Some(0),
                ..any()
            },
            &last
        ]));
        let maps = |ids| Policies {
            require: Some(0),
            mappings: vec![(b"a", b"b")],
            ..policies(ids)
        };
        assert!(check(&[&maps(&["a"]), &b]));
        assert!(!check(&[&maps(&["a"]), &a]));
        let inhibits = Policies {
            inhibit_mappings: Some(0),
            ..policies(&["a"])
        };
        assert!(!check(&[&inhibits, &maps(&["a"]), &b]));
    }
}
