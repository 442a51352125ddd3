//! Elects the member whose data from etcd become the data of the cluster.
//!
//! Each switched member publishes a report and reads those of the others. A member stands if a
//! majority of the switched members have logs that are no more complete than its own. It wins with
//! their votes. Every write that etcd has acknowledged is in the log of one of them, and so in the
//! winner's, and etcd cannot commit another write without them.
//!
//! Invariants:
//! - A vote is durable before it is published, and names one candidacy.
//! - A vote is withdrawn only after the candidate has published that this candidacy has ended.
//! - A candidacy ends by a restart or by a vote for a better candidate, and never begins again.
//!
//! Two candidates therefore never both win. The best of the members that reach each other never
//! ends its candidacy, so votes cannot remain split.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::etcd::EtcdPosition;

/// One attempt of a member to be elected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Candidacy {
    pub member: u64,
    /// Random number that distinguishes the attempts of the member.
    pub nonce: u64,
}

/// State of a member that has not seen the result of the election.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct TakeoverReport {
    pub cluster: u64,
    pub member: u64,
    /// Latest term that the member has seen in etcd.
    pub term: u64,
    /// Position of the last entry in etcd's log.
    pub last: EtcdPosition,
    /// Sets of voters, in each of which this member needs a majority. There are several if its log
    /// has a change of the members that may not be committed.
    pub voters: Vec<BTreeSet<u64>>,
    /// Peer URLs of the other members. A member with an old log may lack some of them.
    pub peer_urls: BTreeSet<String>,
    /// Candidacy that this member supports. A candidate supports its own.
    pub vote: Option<Candidacy>,
}

/// Next action of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ElectionStep {
    Wait,
    /// Convert the data, and then begin a candidacy.
    Stand,
    Vote(Candidacy),
    /// Withdraw the vote.
    Withdraw,
    Win,
}

impl TakeoverReport {
    /// Returns the next action, given reports that were requested after the last vote.
    pub fn next_step(&self, others: &[&Self]) -> ElectionStep {
        let all = || others.iter().copied().chain([self]);
        if let Some(vote) = self.vote.filter(|vote| vote.member != self.member) {
            let has_ended = |other: &Self| other.member == vote.member && other.vote != Some(vote);
            return match all().any(has_ended) {
                true => ElectionStep::Withdraw,
                false => ElectionStep::Wait,
            };
        }
        if self.vote.is_some() && self.has_majority(all().filter(|other| other.vote == self.vote)) {
            return ElectionStep::Win;
        }
        let can_win = |report: &&Self| {
            let is_free = report.vote.is_none_or(|vote| vote.member == report.member);
            let behind = all().filter(|other| other.rank() <= report.rank());
            is_free && report.is_voter() && report.has_majority(behind)
        };
        let better = || (all().filter(can_win)).filter(|other| other.rank() > self.rank());
        let candidates = better().filter_map(|other| Some((other.rank(), other.vote?)));
        match candidates.max_by_key(|(rank, _)| *rank) {
            Some((_, candidacy)) => ElectionStep::Vote(candidacy),
            None if self.vote.is_none() && can_win(&self) && better().next().is_none() => {
                ElectionStep::Stand
            }
            None => ElectionStep::Wait,
        }
    }

    /// Returns the key by which members are compared. Among equal logs, a voter comes first.
    fn rank(&self) -> (EtcdPosition, bool, u64) {
        (self.last, self.is_voter(), self.member)
    }

    fn is_voter(&self) -> bool {
        (self.voters.last()).is_some_and(|voters| voters.contains(&self.member))
    }

    /// Returns true if every other voter has a report, so that none of them still runs etcd.
    pub fn has_all_voters(&self, others: &[&Self]) -> bool {
        let has_report = |id: &u64| others.iter().any(|other| other.member == *id);
        let mut voters = self.voters.iter().flatten();
        voters.all(|id| *id == self.member || has_report(id))
    }

    /// Returns true if these members are enough to elect this one.
    pub fn has_majority<'a>(&self, supporters: impl Iterator<Item = &'a Self>) -> bool {
        let ids: BTreeSet<u64> = supporters.map(|report| report.member).collect();
        let mut sets = self.voters.iter();
        sets.all(|voters| voters.intersection(&ids).count() > voters.len() / 2)
    }
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::Entropy;

    use super::*;

    fn report(member: u64, (term, index): (u64, u64), voters: &[&[u64]]) -> TakeoverReport {
        TakeoverReport {
            cluster: 1,
            member,
            term,
            last: EtcdPosition { term, index },
            voters: (voters.iter().map(|set| set.iter().copied().collect())).collect(),
            peer_urls: BTreeSet::new(),
            vote: None,
        }
    }

    /// Goal: with stale and missing reports and with restarts, exactly one member wins, and no
    /// majority is ahead of it.
    #[test]
    fn random_elections_have_one_winner() {
        for seed in 0..2000 {
            let mut entropy = Entropy::from_seed(seed);
            let mut below = |bound: usize| (entropy.next_u64() % bound as u64) as usize;
            let ids: Vec<u64> = (1..=1 + below(7) as u64).collect();
            let mut position = || (below(2) as u64, below(3) as u64);
            let members = ids.iter().map(|id| report(*id, position(), &[&ids]));
            let mut members: Vec<TakeoverReport> = members.collect();
            let mut seen = vec![vec![None; ids.len()]; ids.len()];
            let mut winners = BTreeSet::new();
            for round in 0..1500 {
                let (at, other) = (below(ids.len()), below(ids.len()));
                let (member, has_faults) = (ids[at], round < 150);
                if winners.contains(&at) || (!has_faults && !winners.is_empty()) {
                    continue;
                }
                let is_lost = at == other || (has_faults && below(3) == 0);
                seen[at][other] = (!is_lost).then(|| members[other].clone());
                if has_faults && below(20) == 0 {
                    members[at].vote.take_if(|vote| vote.member == member);
                    seen[at].fill(None);
                }
                let others: Vec<&TakeoverReport> = seen[at].iter().flatten().collect();
                let nonce = round;
                match members[at].next_step(&others) {
                    ElectionStep::Wait => {}
                    ElectionStep::Stand => members[at].vote = Some(Candidacy { member, nonce }),
                    ElectionStep::Withdraw => members[at].vote = None,
                    ElectionStep::Win => drop(winners.insert(at)),
                    ElectionStep::Vote(candidacy) => {
                        members[at].vote = Some(candidacy);
                        seen[at].fill(None);
                    }
                }
            }
            assert_eq!(winners.len(), 1, "seed {seed}: {members:?}");
            let last = members[*winners.first().unwrap()].last;
            let behind = members.iter().filter(|member| member.last <= last);
            assert!(behind.count() > ids.len() / 2, "seed {seed}");
        }
    }

    #[test]
    fn an_open_change_of_the_members_needs_both_majorities() {
        let shrinking = report(1, (2, 9), &[&[1, 2], &[1]]);
        assert_eq!(shrinking.next_step(&[]), ElectionStep::Wait);
        let second = report(2, (2, 8), &[&[1, 2]]);
        assert_eq!(shrinking.next_step(&[&second]), ElectionStep::Stand);
        let growing = report(1, (2, 9), &[&[1, 2, 3], &[1, 2, 3, 4]]);
        assert_eq!(growing.next_step(&[&second]), ElectionStep::Wait);
    }

    #[test]
    fn a_learner_neither_stands_nor_counts() {
        let voters: &[&[u64]] = &[&[1, 2, 3]];
        let (first, second) = (report(1, (2, 8), voters), report(2, (2, 7), voters));
        let (ahead, behind) = (report(4, (2, 9), voters), report(4, (1, 1), voters));
        assert_eq!(ahead.next_step(&[&first, &second]), ElectionStep::Wait);
        assert_eq!(first.next_step(&[&behind]), ElectionStep::Wait);
        assert_eq!(first.next_step(&[&second, &ahead]), ElectionStep::Stand);
    }
}
