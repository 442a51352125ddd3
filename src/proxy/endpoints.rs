//! Selects the member that receives requests. The proxy stays with one member while it responds, so
//! that successive reads do not return older data.
//!
//! Invariants: an index always refers to the same address. There is always a current member.

use std::{collections::BTreeSet, sync::Arc};

use fated_core::kernel::{Entropy, Instant};

/// Addresses of the members, and the current one.
#[derive(Debug)]
pub(super) struct Endpoints {
    all: Vec<Endpoint>,
    current: usize,
}

#[derive(Debug)]
struct Endpoint {
    url: Arc<str>,
    /// Whether the operator configured the address. Such addresses are used regardless of the
    /// member list.
    configured: bool,
    /// Whether the address is in the latest member list.
    listed: bool,
    failed_at: Option<Instant>,
}

impl Endpoints {
    /// Creates the list from the configured addresses. The first current member is random, so that
    /// proxies distribute their load.
    pub fn new(configured: &[String], entropy: &mut Entropy) -> Self {
        assert!(
            !configured.is_empty(),
            "a proxy needs at least one endpoint"
        );
        let endpoint = |url: &String| Endpoint {
            url: url.as_str().into(),
            configured: true,
            listed: false,
            failed_at: None,
        };
        Self {
            all: configured.iter().map(endpoint).collect(),
            current: usize::try_from(entropy.below(configured.len() as u64)).unwrap_or_default(),
        }
    }

    /// Returns the index of the current member.
    pub fn current(&self) -> usize {
        self.current
    }

    /// Returns the number of usable addresses.
    pub fn count(&self) -> usize {
        self.all
            .iter()
            .filter(|item| item.configured || item.listed)
            .count()
    }

    /// Records a failure of a member. Returns true if this changes the current member.
    pub fn on_failure(&mut self, at: usize, now: Instant) -> bool {
        self.all[at].failed_at = Some(now);
        at == self.current && self.select_next()
    }

    /// Selects the member whose last failure is the least recent.
    fn select_next(&mut self) -> bool {
        let count = self.all.len();
        let behind = (1..=count).map(|step| (self.current + step) % count);
        let usable = behind.filter(|at| self.all[*at].configured || self.all[*at].listed);
        let next = usable.min_by_key(|at| self.all[*at].failed_at);
        let before = self.current;
        self.current = next.unwrap_or(before);
        self.current != before
    }

    /// Updates the list from the client URLs of all members. Returns the new addresses.
    pub fn update(&mut self, urls: &BTreeSet<&str>) -> Vec<Arc<str>> {
        for endpoint in &mut self.all {
            endpoint.listed = urls.contains(&*endpoint.url);
        }
        let known: BTreeSet<Arc<str>> = self.all.iter().map(|item| Arc::clone(&item.url)).collect();
        let new = urls.iter().filter(|url| !known.contains(**url));
        let new: Vec<Arc<str>> = new.map(|url| Arc::from(*url)).collect();
        self.all.extend(new.iter().map(|url| Endpoint {
            url: Arc::clone(url),
            configured: false,
            listed: true,
            failed_at: None,
        }));
        let current = &self.all[self.current];
        if !current.configured && !current.listed {
            self.select_next();
        }
        new
    }
}
