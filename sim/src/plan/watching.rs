//! Properties of the watchers, drawn before the run.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use crate::plan::draw;

/// Properties of a watcher.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WatcherPlan {
    /// First key and exclusive end of the range.
    pub from: u64,
    pub to: u64,
    /// Start revision of a new watch that does not resume an earlier one, relative to the last
    /// revision the watcher observed. `None` for no start revision.
    pub start: Option<i64>,
    /// Whether the watcher resumes after the last event when it has lost its stream.
    pub resumes: bool,
    pub prev_kv: bool,
    pub no_put: bool,
    pub no_delete: bool,
    pub progress: bool,
    /// Time to process a response, in microseconds.
    pub slow_us: u64,
    /// Lifetime of a stream in milliseconds. The watcher requests a progress notification after
    /// half of it.
    pub keep_ms: u64,
    /// Whether the watcher accepts fragmented responses.
    #[serde(default)]
    pub fragment: bool,
    /// Whether the watcher cancels its watch and continues to read before it closes the stream.
    #[serde(default)]
    pub cancels: bool,
    /// Whether the stream must end if there is no leader.
    #[serde(default)]
    pub requires_leader: bool,
    /// Keys to watch. By default the range above.
    #[serde(default)]
    pub scope: WatchScope,
    /// Additional watches on the same stream.
    #[serde(default)]
    pub more: Vec<WatchPlan>,
    /// Interval in milliseconds at which one of the additional watches is canceled and resumed; 0
    /// for never.
    #[serde(default)]
    pub swaps_ms: u64,
    /// Whether the watcher chooses small ids for some watches, and lets the member choose the others.
    #[serde(default)]
    pub mixes_ids: bool,
    /// User as whom the watcher connects, unless it uses the proxy. By default it has all rights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<u64>,
}

/// Keys that a watch covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum WatchScope {
    /// A range of numbered keys.
    #[default]
    Keys,
    /// All keys.
    Everything,
    /// The Kubernetes objects, starting from the last list.
    Objects,
}

/// One watch of a stream.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WatchPlan {
    pub scope: WatchScope,
    pub from: u64,
    pub to: u64,
    /// Same as [`WatcherPlan::start`].
    pub start: Option<i64>,
    pub prev_kv: bool,
    pub no_put: bool,
    pub no_delete: bool,
    pub progress: bool,
    pub fragment: bool,
}

impl WatcherPlan {
    /// Returns all watches of the stream, starting with the first.
    pub fn watches(&self) -> Vec<WatchPlan> {
        let first = WatchPlan {
            scope: self.scope,
            from: self.from,
            to: self.to,
            start: self.start,
            prev_kv: self.prev_kv,
            no_put: self.no_put,
            no_delete: self.no_delete,
            progress: self.progress,
            fragment: self.fragment,
        };
        std::iter::once(first)
            .chain(self.more.iter().cloned())
            .collect()
    }
}

/// Draws the watchers of a plan.
pub fn draw(entropy: &mut Entropy) -> Vec<WatcherPlan> {
    let count = entropy.below(6);
    let watcher = |_| {
        let from = entropy.below(20);
        WatcherPlan {
            from,
            to: from + 1 + entropy.below(20),
            start: draw_start(entropy),
            resumes: !entropy.one_in(3),
            prev_kv: entropy.one_in(2),
            no_put: entropy.one_in(8),
            no_delete: entropy.one_in(8),
            progress: entropy.one_in(2),
            slow_us: draw::log_uniform(10, 3_000_000, entropy),
            keep_ms: draw::log_uniform(500, 60_000, entropy),
            ..WatcherPlan::default()
        }
    };
    let mut watchers: Vec<WatcherPlan> = (0..count).map(watcher).collect();
    let mut behaviour_entropy = entropy.fork("manners");
    for watcher in &mut watchers {
        watcher.fragment = behaviour_entropy.one_in(2);
        watcher.cancels = behaviour_entropy.one_in(3);
    }
    for watcher in &mut watchers {
        watcher.requires_leader = behaviour_entropy.one_in(3);
    }
    let mut extra_watch_entropy = entropy.fork("company");
    for watcher in &mut watchers {
        watcher.scope = draw_scope(&mut extra_watch_entropy);
        if extra_watch_entropy.one_in(2) {
            let count = draw::log_uniform(1, 8, &mut extra_watch_entropy);
            watcher.more = (0..count)
                .map(|_| draw_watch(&mut extra_watch_entropy))
                .collect();
        }
        if extra_watch_entropy.one_in(2) {
            watcher.swaps_ms = draw::log_uniform(100, 20_000, &mut extra_watch_entropy);
        }
    }
    watchers
}

fn draw_start(entropy: &mut Entropy) -> Option<i64> {
    match entropy.below(3) {
        0 => None,
        1 => Some(-entropy.below(40).cast_signed()),
        _ => Some(entropy.below(10).cast_signed()),
    }
}

fn draw_scope(entropy: &mut Entropy) -> WatchScope {
    match entropy.below(8) {
        0 | 1 => WatchScope::Everything,
        2 => WatchScope::Objects,
        _ => WatchScope::Keys,
    }
}

fn draw_watch(entropy: &mut Entropy) -> WatchPlan {
    let from = entropy.below(20);
    WatchPlan {
        scope: draw_scope(entropy),
        from,
        to: from + 1 + entropy.below(20),
        start: draw_start(entropy),
        prev_kv: entropy.one_in(2),
        no_put: entropy.one_in(8),
        no_delete: entropy.one_in(8),
        progress: entropy.one_in(2),
        fragment: entropy.one_in(2),
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::WatchScope as Scope;
