//! Sends invalid membership changes and checks that they are rejected, that valid ones are
//! accepted, and that the member list is always valid.

use fated_core::{
    kernel::{ApiError, CallId, Request},
    membership::Member,
};
use fated_proto::etcdserverpb as rpc;

use super::{Goal, Operator};
use crate::{
    observe::guarantees::INVALID_CHANGE_IS_REJECTED,
    plan::membership::InvalidChange,
    world::{env::Environment, hosts::Hosts},
};

const VALID_CHANGE_IS_ACCEPTED: &str =
    "a change of the members that can be is not refused for its content";

/// Peer URLs, of which those with `bad` are invalid.
const URLS: &str = "http://bad http://bad:x http://bad:65536 http://bad:+1 http://:1?bad bad:1 \
    ftp://bad:1 http://bad:1/ http://[bad]:1 http://b@bad:1 http://[::1%25]:1#bad unix://bad\u{7f} \
    HTTPS://a.b-c_~:1 http://[::1]:2380 http://[fe80::1%25eth0]:2380 unix://a:1 unixs://a";

impl Operator {
    /// Sends an invalid membership change, if the current membership is certain.
    pub(super) fn send_invalid_change(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        mut what: InvalidChange,
        nth: usize,
    ) {
        if self.voters_may_change(hosts) {
            return;
        }
        let cluster = hosts.membership();
        let has_role = |learner| move |listed: &&Member| listed.learner == learner;
        let learner = cluster.members().find(has_role(true)).cloned();
        let voter = cluster.members().find(has_role(false)).cloned();
        let voters = cluster.members().filter(has_role(false)).count();
        let taken = learner.as_ref().or(voter.as_ref()).cloned();
        // An invalid URL beside a taken one would be a second reason for the rejection.
        let fits = |url: &&str| what != InvalidChange::TakenUrl || !url.contains("bad");
        let urls = Vec::from_iter(URLS.split(' ').filter(fits).map(str::to_owned));
        let url = urls[(env.now() / 1000 % urls.len() as u64) as usize].clone();
        let request = match (what, learner, voter) {
            (InvalidChange::Nobody | InvalidChange::LastVoter, ..)
                if url.contains("bad") && voters > 1 =>
            {
                let (peer_ur_ls, is_learner) = (vec![url], true);
                let request = Request::MemberAdd(rpc::MemberAddRequest {
                    peer_ur_ls,
                    is_learner,
                });
                what = InvalidChange::Nobody;
                request
            }
            (InvalidChange::TakenUrl, Some(listed), _)
            | (InvalidChange::TakenUrl, None, Some(listed)) => {
                Request::MemberAdd(rpc::MemberAddRequest {
                    peer_ur_ls: vec![url, listed.peer_urls[0].clone()],
                    is_learner: nth.is_multiple_of(2),
                })
            }
            (InvalidChange::LastVoter, Some(_), Some(listed)) if voters == 1 => {
                let id = listed.id.get();
                Request::MemberRemove(rpc::MemberRemoveRequest { id })
            }
            (InvalidChange::Voter, _, Some(listed)) => {
                let id = listed.id.get();
                Request::MemberPromote(rpc::MemberPromoteRequest { id })
            }
            (InvalidChange::Nobody, _, _) => {
                let id = 4711;
                Request::MemberRemove(rpc::MemberRemoveRequest { id })
            }
            (InvalidChange::TakenUrl | InvalidChange::LastVoter | InvalidChange::Voter, _, _) => {
                return;
            }
        };
        let Some(via) = hosts.nth(nth, |at| hosts[*at].serving && hosts[*at].paused == 0) else {
            return;
        };
        let call = hosts.call(env, via, request);
        self.invalid.push((call, taken, what));
    }

    /// Evaluates the responses to invalid changes.
    pub(super) fn check_invalid_changes(&mut self, env: &mut Environment, hosts: &mut Hosts) {
        for (call, taken, what) in std::mem::take(&mut self.invalid) {
            match hosts.take_response(call) {
                None => self.invalid.push((call, taken, what)),
                Some(Ok(_)) if has_become_valid(hosts, what, taken.as_ref()) => {
                    env.counters
                        .hit("members: impossible change became possible");
                }
                Some(Ok(response)) => {
                    let message = format!("{what:?} is answered with {response:?}");
                    env.fail_guarantee(INVALID_CHANGE_IS_REJECTED, message);
                }
                Some(Err(_)) => env.counters.hit("members: impossible change refused"),
            }
        }
    }

    /// Reports a violation if a valid change was rejected because of its content.
    pub(super) fn check_refused(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        call: CallId,
        error: ApiError,
    ) {
        let Some((last_call, goal, is_certain, attempt)) = self.last_call.take() else {
            return;
        };
        // A request with unknown outcome may have taken effect.
        if last_call != call || !is_certain || self.unknown_outcomes > 0 {
            return;
        }
        let cluster = hosts.membership();
        let network = &env.plan.network;
        let repeats = network.duplicate_ppm > 0 || network.hostile.replayed_ppm > 0;
        let may_be_duplicate = attempt > 1 && repeats;
        let invalid = match (&goal, error) {
            (Goal::UpdateUrl { id, url }, ApiError::PeerUrlExist) => {
                let mut others = cluster.members().filter(|listed| listed.id != *id);
                others.all(|listed| !listed.peer_urls.contains(url))
            }
            // The member was a learner when the request was sent, and no other request could have
            // promoted it, not even a duplicate of an earlier one that was rejected the first time.
            (Goal::Promote { slot }, ApiError::MemberNotLearner) => {
                !hosts[*slot].self_promotes && !may_be_duplicate
            }
            (_, _) => false,
        };
        if invalid {
            let message = format!("{goal:?} is refused with {error:?}");
            env.fail_guarantee(VALID_CHANGE_IS_ACCEPTED, message);
        }
    }

    /// Checks that the newest member list has no duplicate URLs and not too many learners.
    pub(super) fn check_member_list(&self, env: &mut Environment, hosts: &Hosts) {
        let cluster = hosts.membership();
        let learners = cluster.members().filter(|listed| listed.learner).count();
        let limit = env.plan.membership.learners_max;
        let mut urls: Vec<&String> = Vec::new();
        let mut duplicate = None;
        for url in cluster.members().flat_map(|listed| &listed.peer_urls) {
            if urls.contains(&url) {
                duplicate = Some(url.clone());
            }
            urls.push(url);
        }
        let message = match (duplicate, learners > limit && self.unknown_outcomes == 0) {
            (Some(url), _) => format!("two members have the peer URL {url}"),
            (None, true) => format!("there are {learners} learners, but the limit is {limit}"),
            (None, false) => return,
        };
        env.fail_guarantee(INVALID_CHANGE_IS_REJECTED, message);
    }
}

/// Returns true if the change has become valid since it was sent. A lagging member processes a
/// request only after it has caught up, and another change may have been applied meanwhile.
fn has_become_valid(hosts: &Hosts, what: InvalidChange, taken: Option<&Member>) -> bool {
    let cluster = hosts.membership();
    match what {
        InvalidChange::TakenUrl => taken.is_some_and(|taken| {
            let now = cluster.get(taken.id);
            !now.is_some_and(|now| now.peer_urls.contains(&taken.peer_urls[0]))
        }),
        InvalidChange::LastVoter => cluster.members().any(|listed| !listed.learner),
        InvalidChange::Voter | InvalidChange::Nobody => false,
    }
}

/// Checks that promoted learners had most of the log.
pub(super) fn check_promotions(env: &mut Environment, hosts: &mut Hosts) {
    for (id, applied) in hosts.take_promotions() {
        let own = hosts.observer().durable_of(id).index.get();
        if own * 100 < applied.saturating_sub(COMMITTED_SINCE) * READY_PERCENT {
            let message = format!("{id:x?} has {own} entries of {applied}, and votes");
            env.fail_guarantee("a learner votes only when it has most of the log", message);
        }
    }
}

/// Minimum share of the log that a promoted learner must have, in percent. etcd requires 90; the
/// margin covers entries written during the change.
const READY_PERCENT: u64 = 80;
const COMMITTED_SINCE: u64 = 40;
