//! Compares the responses of both servers.
//!
//! A *normalisation* hides a value that must differ between two servers, such as a generated id. A
//! *difference* is intended behaviour of fated that deviates from the reference. Each has a name
//! and a reason, and must occur, or the run fails.

use crate::{
    ask::{ApiRequest, ApiResponse, CallResult, IdMap},
    differences,
    older::{self, Reference},
};

/// Both responses to one request.
pub struct ResponsePair<'a> {
    /// Request with the ids of the reference.
    pub api_request: &'a ApiRequest,
    /// Response of etcd.
    pub reference: CallResult,
    /// Response of fated.
    pub subject: CallResult,
}

/// A rule with the number of its uses.
pub struct Rule {
    /// Name in reports.
    pub name: &'static str,
    /// Reason for the rule.
    pub reason: &'static str,
    /// Makes the responses equal where the rule applies. Returns true if it applied.
    apply: fn(&mut ResponsePair<'_>) -> bool,
    /// Number of uses.
    pub used: usize,
}

/// All rules.
pub struct Rules {
    /// Rules for every response.
    pub normalisations: Vec<Rule>,
    /// Rules for responses that still differ.
    pub differences: Vec<Rule>,
}

const fn rule(
    name: &'static str,
    reason: &'static str,
    apply: fn(&mut ResponsePair<'_>) -> bool,
) -> Rule {
    Rule {
        name,
        reason,
        apply,
        used: 0,
    }
}

impl Rules {
    /// Returns the rules for this reference, with zero uses.
    pub fn new(reference: Reference) -> Self {
        let mut differences = differences::all();
        match reference {
            Reference::Newest => differences.extend(differences::newest()),
            Reference::Older => differences.extend(older::all()),
        }
        Self {
            normalisations: vec![
                rule("terms", "elections are each server's own affair", terms),
                rule("raft indices", "each server logs what it needs", indices),
                rule("sizes", "the stores have other file formats", sizes),
                rule("versions", "each is a program of its own", versions),
                rule(
                    "remaining time",
                    "time passes between two questions",
                    remaining,
                ),
                rule(
                    "who ends a wait",
                    "the client's deadline is kept by both sides, and either may be first",
                    deadline,
                ),
                rule(
                    "order of leases",
                    "etcd lists them from unordered maps",
                    order,
                ),
            ],
            differences,
        }
    }

    /// Counts uses of a rule that applies to streams.
    pub fn count_uses(&mut self, name: &str, times: usize) {
        let rule = self.differences.iter_mut().find(|rule| rule.name == name);
        rule.expect("streams follow rules that exist").used += times;
    }

    /// Adds the uses counted by another instance.
    pub fn add(&mut self, other: &Self) {
        let own_rules = self.normalisations.iter_mut().chain(&mut self.differences);
        let other_rules = other.normalisations.iter().chain(&other.differences);
        for (rule, same) in own_rules.zip(other_rules) {
            rule.used += same.used;
        }
    }

    /// Prints the uses of each rule. Returns the number of unused rules.
    pub fn report(&self) -> usize {
        let kinds = [
            ("normalised", &self.normalisations),
            ("known difference", &self.differences),
        ];
        for (kind, rules) in kinds {
            for rule in rules {
                println!(
                    "{kind} {} times: {} ({})",
                    rule.used, rule.name, rule.reason
                );
            }
        }
        let all = self.normalisations.iter().chain(&self.differences);
        all.filter(|rule| rule.used == 0).count()
    }

    /// Returns true if the responses are equal after all rules. Otherwise `pair` holds them as they
    /// were compared.
    pub fn agree(&mut self, pair: &mut ResponsePair<'_>, ids: &IdMap) -> bool {
        if let Ok(reply) = &mut pair.subject {
            ids.translate_reply(reply);
        }
        for rule in &mut self.normalisations {
            rule.used += usize::from((rule.apply)(pair));
        }
        if pair.reference == pair.subject {
            return true;
        }
        for rule in &mut self.differences {
            if (rule.apply)(pair) {
                rule.used += 1;
                if pair.reference == pair.subject {
                    return true;
                }
            }
        }
        false
    }
}

/// Creates a difference rule.
pub(crate) const fn difference(
    name: &'static str,
    reason: &'static str,
    apply: fn(&mut ResponsePair<'_>) -> bool,
) -> Rule {
    rule(name, reason, apply)
}

fn apply_to_both(
    pair: &mut ResponsePair<'_>,
    mut change: impl FnMut(&mut ApiResponse) -> bool,
) -> bool {
    let mut used = false;
    for reply in [&mut pair.reference, &mut pair.subject]
        .into_iter()
        .flatten()
    {
        used |= change(reply);
    }
    used
}

/// Replaces a nonzero number by 1. Returns true if it was nonzero.
fn mask_nonzero(number: &mut u64) -> bool {
    let was_nonzero = *number != 0;
    *number = u64::from(was_nonzero);
    was_nonzero
}

fn terms(pair: &mut ResponsePair<'_>) -> bool {
    apply_to_both(pair, |reply| {
        let mut used = false;
        reply.each_header(&mut |header| used |= mask_nonzero(&mut header.raft_term));
        if let ApiResponse::Status(status) = reply {
            mask_nonzero(&mut status.raft_term);
        }
        used
    })
}

fn indices(pair: &mut ResponsePair<'_>) -> bool {
    apply_to_both(pair, |reply| match reply {
        ApiResponse::Status(status) => {
            mask_nonzero(&mut status.raft_index) | mask_nonzero(&mut status.raft_applied_index)
        }
        _ => false,
    })
}

fn sizes(pair: &mut ResponsePair<'_>) -> bool {
    apply_to_both(pair, |reply| match reply {
        ApiResponse::Status(status) => {
            status.db_size = status.db_size.signum();
            status.db_size_in_use = status.db_size_in_use.signum();
            true
        }
        _ => false,
    })
}

fn versions(pair: &mut ResponsePair<'_>) -> bool {
    apply_to_both(pair, |reply| match reply {
        ApiResponse::Status(status) => {
            status.version.truncate(2);
            // Go's protobuf text format randomly uses one or two spaces between fields, depending
            // on the build.
            for error in &mut status.errors {
                *error = error.replace("  ", " ");
            }
            true
        }
        _ => false,
    })
}

fn remaining(pair: &mut ResponsePair<'_>) -> bool {
    let (Ok(ApiResponse::LeaseTimeToLive(one)), Ok(ApiResponse::LeaseTimeToLive(two))) =
        (&mut pair.reference, &mut pair.subject)
    else {
        return false;
    };
    if one.ttl > 0 && two.ttl > 0 && one.ttl.abs_diff(two.ttl) <= 2 {
        two.ttl = one.ttl;
        return true;
    }
    false
}

fn deadline(pair: &mut ResponsePair<'_>) -> bool {
    let mut used = false;
    if !matches!(
        pair.api_request,
        ApiRequest::Lock(_) | ApiRequest::Campaign(_)
    ) {
        return used;
    }
    for response in [&mut pair.reference, &mut pair.subject] {
        if let Err(error) = response
            && (error.text.ends_with("context deadline exceeded")
                || error.text == "Timeout expired")
        {
            error.code = 4;
            error.text = "it took too long".to_owned();
            used = true;
        }
    }
    used
}

fn order(pair: &mut ResponsePair<'_>) -> bool {
    apply_to_both(pair, |reply| match reply {
        ApiResponse::LeaseTimeToLive(reply) => {
            reply.keys.sort();
            !reply.keys.is_empty()
        }
        ApiResponse::LeaseLeases(reply) => {
            reply.leases.sort_by_key(|lease| lease.id);
            true
        }
        _ => false,
    })
}
