//! Goal: the trials test what they claim. Method: the histories are correct before they are
//! changed, the intact checkers return the expected verdict for every trial, and each weakness
//! fails the trials that name it.

use std::collections::BTreeSet;

use super::recording::{base, with_watch};
use super::*;
use crate::plain;

#[test]
fn base_histories_pass_all_checks() {
    for recording in [base(), with_watch()] {
        for commits in [true, false] {
            let mut history = recording.history.clone();
            if !commits {
                history.commits.clear();
            }
            let report = crate::check(&history, &CheckOptions::default());
            assert!(report.is_ok(), "{report}");
            assert_eq!(report.plain, plain::Verdict::Ordered);
        }
    }
}

#[test]
fn each_trial_returns_its_expected_verdict() {
    let trials = trials();
    assert!(trials.len() >= 50);
    for trial in trials {
        let report = trial.check(&[]);
        assert!(trial.is_right(&[]), "{}:\n{report}", trial.name);
        let Some(guarantee) = trial.expected else {
            continue;
        };
        let mut named = report.violations.iter();
        let named = named.find(|v| v.guarantee == guarantee).unwrap();
        let is_watch = format!("{guarantee:?}").starts_with("Watch");
        let is_named = !named.ops.is_empty() || named.text.contains("revision");
        let is_uninformative = [Guarantee::Format, Guarantee::Undecided].contains(&guarantee);
        assert!(
            is_watch || is_named || is_uninformative,
            "{}: {named}",
            trial.name
        );
    }
}

#[test]
fn each_weakness_fails_its_trials() {
    let mut used: BTreeSet<Weakness> = BTreeSet::new();
    for trial in trials() {
        for weakness in &trial.needs {
            used.insert(*weakness);
            assert!(
                !trial.is_right(&[*weakness]),
                "{}: checked well in spite of {weakness:?}\n{}",
                trial.name,
                trial.check(&[*weakness])
            );
        }
    }
    assert_eq!(used, Weakness::ALL.into_iter().collect());
}

#[test]
fn each_weakness_fails_at_least_one_trial() {
    let proof = proof();
    assert!(proof.holds(), "{proof:?}");
}

#[test]
fn plain_search_finds_what_guided_search_misses() {
    let blind = [Weakness::KeysOnly, Weakness::NoHeaders];
    let mut covered = 0;
    for mut trial in trials() {
        if trial.expected != Some(Guarantee::Linearizable) {
            continue;
        }
        let needs: Vec<Weakness> = trial.needs.clone();
        for weakness in needs
            .into_iter()
            .filter(|weakness| blind.contains(weakness))
        {
            trial.options.plain_ops_max = 0;
            assert!(!trial.is_right(&[weakness]), "{}", trial.name);
            trial.options.plain_ops_max = 300;
            assert!(trial.is_right(&[weakness]), "{}", trial.name);
            covered += 1;
        }
    }
    assert!(covered >= 3);
}

/// Goal: a lease violation has the time of the wrong expiry, not of the grant, so that the report
/// and the saved part of the run include the expiry.
#[test]
fn lease_violations_have_the_time_of_expiry() {
    let at_its_end = [Guarantee::LeaseEarly, Guarantee::LeaseLate];
    let mut seen = 0;
    for trial in trials() {
        let Some(guarantee) = trial.expected.filter(|item| at_its_end.contains(item)) else {
            continue;
        };
        let report = trial.check(&[]);
        let mut named = report.violations.iter();
        let named = named.find(|item| item.guarantee == guarantee).unwrap();
        let op = trial.history.ops.iter().find(|op| op.id == named.ops[0]);
        let answered = op.and_then(|op| op.ret).unwrap();
        assert!(named.time > answered, "{}: {named}", trial.name);
        seen += 1;
    }
    assert!(seen >= 5, "{seen}");
}
