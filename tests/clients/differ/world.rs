//! State that the generator learns from etcd's responses, and random values: mostly valid ones near
//! limits, sometimes invalid ones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use fated::pb::{
    etcdserverpb::{LeaseRevokeRequest, WatchRequest, watch_request::RequestUnion},
    v3electionpb::LeaderKey,
};

use crate::{
    ask::{ApiRequest, ApiResponse, CallResult},
    older::Reference,
    random::Random,
};

/// Keys to write, delete and watch. Few, so that requests affect each other.
const KEYS: [&[u8]; 16] = [
    b"a",
    b"a/1",
    b"a/2",
    b"a/2/x",
    b"a0",
    b"b",
    b"b\0",
    b"b\0\0",
    b"c",
    b"c/",
    b"c/\xff",
    b"d",
    b"\0",
    b"\xff",
    b"\xff\xff",
    b"zz",
];

/// Leases with a shorter TTL, in seconds, could expire within an episode.
const SHORT_SECONDS: i64 = 10_000;

/// State of the generator.
pub struct GeneratorState {
    /// Version range of the reference.
    pub reference: Reference,
    /// Random number generator.
    pub random: Random,
    /// Latest known revision.
    pub revision: i64,
    /// Revision of the last compaction.
    pub compacted: i64,
    /// Revisions of all compactions.
    pub compactions: BTreeSet<i64>,
    /// Whether the servers generate lease ids.
    pub own_ids: bool,
    /// Whether a watch with a past start revision was created since the last compaction.
    pub reads_history: bool,
    /// Existing leases.
    pub leases: Vec<i64>,
    /// Revoked leases.
    pub ended: Vec<i64>,
    /// Number of member URLs generated so far.
    pub addresses: usize,
    /// Added members.
    pub learners: Vec<u64>,
    /// Id of the running member.
    pub member: u64,
    /// Open watch streams with the requested watch ids.
    pub streams: BTreeMap<usize, Vec<i64>>,
    /// Number of streams opened so far.
    pub opened: usize,
    /// Leader keys of won elections.
    pub leaders: Vec<LeaderKey>,
    /// Keys of held locks.
    pub locks: Vec<Bytes>,
    /// Whether the current request comes from `queue` and must succeed.
    pub planned: bool,
    /// Requests to send next.
    pub queue: VecDeque<ApiRequest>,
    /// Requests that clear an alarm.
    pub alarm_resets: Vec<ApiRequest>,
    /// Number of requests until the alarm is cleared.
    pub alarm_reset_in: usize,
    /// Whether the end of a range must be greater than its start. See `users` for the reason.
    pub ordered: bool,
    /// Granted permissions: the role and the start of the range.
    pub granted: BTreeSet<(&'static str, Bytes)>,
    /// Passwords of users.
    pub passwords: BTreeMap<&'static str, &'static str>,
}

impl GeneratorState {
    /// Creates the state for a new member, with a seed for random choices.
    pub fn new(seed: u64, reference: Reference) -> Self {
        let mut random = Random::new(seed);
        let own_ids = random.one_in(4);
        Self {
            reference,
            random,
            own_ids,
            reads_history: false,
            revision: 1,
            compacted: 0,
            compactions: BTreeSet::new(),
            leases: Vec::new(),
            ended: Vec::new(),
            addresses: 0,
            learners: Vec::new(),
            member: 0,
            streams: BTreeMap::new(),
            opened: 0,
            leaders: Vec::new(),
            locks: Vec::new(),
            planned: false,
            queue: VecDeque::new(),
            alarm_resets: Vec::new(),
            alarm_reset_in: 0,
            ordered: false,
            granted: BTreeSet::new(),
            passwords: BTreeMap::new(),
        }
    }

    /// Updates the state from a response of etcd.
    pub fn update(&mut self, api_request: &ApiRequest, response: &CallResult) {
        let Ok(reply) = response else { return };
        let mut seen = 0;
        let mut member = 0;
        reply.clone().each_header(&mut |header| {
            seen = seen.max(header.revision);
            member = header.member_id;
        });
        self.revision = self.revision.max(seen);
        if member != 0 {
            self.member = member;
        }
        match (api_request, reply) {
            (ApiRequest::Compact(request), _) => {
                self.compacted = request.revision;
                self.compactions.insert(request.revision);
            }
            (_, ApiResponse::LeaseGrant(granted)) => {
                self.leases.push(granted.id);
                if granted.ttl < SHORT_SECONDS {
                    // Revoked immediately: the lease must not expire, because the servers' clocks
                    // differ.
                    let id = granted.id;
                    self.queue
                        .push_front(ApiRequest::LeaseRevoke(LeaseRevokeRequest { id }));
                }
            }
            (ApiRequest::LeaseRevoke(request), _) => {
                self.leases.retain(|lease| *lease != request.id);
                self.ended.push(request.id);
            }
            (_, ApiResponse::MemberAdd(added)) => {
                self.learners
                    .extend(added.member.iter().map(|member| member.id));
            }
            (ApiRequest::OpenStream(number), _) => {
                self.streams.insert(*number, Vec::new());
            }
            (ApiRequest::CloseStream(number), _) => {
                self.streams.remove(number);
            }
            (ApiRequest::Watch(number, request), _) => self.update_watches(*number, request),
            (_, ApiResponse::Campaign(won)) => self.leaders.extend(won.leader.clone()),
            (_, ApiResponse::Lock(lock)) => self.locks.push(lock.key.clone()),
            (ApiRequest::Unlock(request), _) => self.locks.retain(|key| *key != request.key),
            _ => {}
        }
    }

    fn update_watches(&mut self, number: usize, request: &WatchRequest) {
        if let (Some(watches), Some(RequestUnion::CreateRequest(create))) =
            (self.streams.get_mut(&number), &request.request_union)
        {
            watches.push(create.watch_id);
        }
    }

    /// Returns a key: mostly one of `KEYS`, rarely an empty or a long one.
    pub fn key(&mut self) -> Bytes {
        match self.random.below(60) {
            0 => Bytes::new(),
            1 => Bytes::from(vec![b'k'; 3000]),
            2 => Bytes::from(format!("a/{}", self.random.below(500))),
            _ => Bytes::from_static(self.random.choose(&KEYS)),
        }
    }

    /// Returns the end of a range that starts at `key`.
    pub fn range_end(&mut self, key: &Bytes) -> Bytes {
        let end = self.any_range_end(key);
        match self.ordered && end <= *key && end[..] != *b"\0" {
            true => Bytes::new(),
            false => end,
        }
    }

    fn any_range_end(&mut self, key: &Bytes) -> Bytes {
        match self.random.below(8) {
            0..=2 => Bytes::new(),
            3 => Bytes::from_static(b"\0"),
            4 => {
                // End of the prefix range: increments the last byte below 0xff and drops the rest.
                let mut end = key.to_vec();
                while end.last() == Some(&0xff) {
                    end.pop();
                }
                match end.last_mut() {
                    Some(last) => *last += 1,
                    None => end = vec![0],
                }
                end.into()
            }
            5 => [key, &b"\0"[..]].concat().into(),
            6 => key.clone(),
            _ => self.key(),
        }
    }

    /// Returns a value, mostly a short one.
    pub fn value(&mut self) -> Bytes {
        match self.random.below(40) {
            0 => Bytes::from(vec![b'v'; 20_000]),
            1..=8 => Bytes::new(),
            _ => {
                let length = self.random.below(6);
                let letters: Vec<u8> = (0..length)
                    .map(|_| self.random.choose(b"abc\0\xff"))
                    .collect();
                letters.into()
            }
        }
    }

    /// Returns a revision, mostly the current or another readable one.
    pub fn any_revision(&mut self) -> i64 {
        let back = self.random.up_to(20);
        match self.random.below(24) {
            0 => -1,
            1 => i64::MAX,
            2 => i64::MIN,
            3 => self.compacted,
            4 => self.compacted - 1,
            5 => self.compacted + 1,
            6 => self.revision + 1,
            7 => self.revision + 1000,
            8 => self.revision,
            9..=14 => (self.revision - back).max(1),
            15 => 1,
            _ => 0,
        }
    }

    /// Returns a revision filter, mostly none.
    pub fn filter(&mut self) -> i64 {
        if self.random.one_in(6) {
            self.any_revision()
        } else {
            0
        }
    }

    /// Returns a limit, mostly none or a small one.
    pub fn limit(&mut self) -> i64 {
        let few = self.random.up_to(5);
        match self.random.below(16) {
            0 => -1,
            1 => i64::MAX,
            2 => i64::MIN,
            3 => 1 << 40,
            4..=8 => few,
            _ => 0,
        }
    }

    /// Returns an enum value below `known`, rarely an undefined one.
    pub fn number(&mut self, known: usize) -> i32 {
        if self.random.one_in(40) {
            return self.random.choose(&[-1, 7, 99, i32::MAX, i32::MIN]);
        }
        i32::try_from(self.random.below(known)).expect("enums are small")
    }

    /// Returns a lease for a put, mostly none.
    pub fn lease_or_none(&mut self) -> i64 {
        if self.random.one_in(4) {
            self.lease()
        } else {
            0
        }
    }

    /// Returns a lease id, mostly of an existing lease.
    pub fn lease(&mut self) -> i64 {
        match self.random.below(12) {
            0 => 0,
            1 => self.random.choose(&[-1, 1, 77, i64::MAX, i64::MIN]),
            2 if !self.ended.is_empty() => {
                let ended = self.ended.clone();
                self.random.choose(&ended)
            }
            _ if !self.leases.is_empty() => {
                let leases = self.leases.clone();
                self.random.choose(&leases)
            }
            _ => 0,
        }
    }

    /// Returns a member id, mostly of an added member.
    pub fn any_member(&mut self) -> u64 {
        match self.random.below(6) {
            0 => 0,
            1 => self.random.choose(&[1, u64::MAX]),
            _ if !self.learners.is_empty() => {
                let learners = self.learners.clone();
                self.random.choose(&learners)
            }
            _ => 12345,
        }
    }
}
