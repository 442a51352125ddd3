//! Failpoints, which let a test make a member fail. They have etcd's names and the syntax of its
//! tool gofail:
//!
//! ```text
//! terms  := term ("->" term)*             runs the first term that its modifiers allow
//! term   := mod* action [ "(" value ")" ]
//! mod    := <float> "%" | <int> "*"       probability, or maximum number of times
//! action := off | return | sleep | panic | break | print
//! value  := <int> | "text" | true | false | nothing
//! ```
//!
//! Development builds have failpoints, and so do release builds with the feature `failpoints`.
//! `build.rs` sets the `failpoints` configuration flag.
//!
//! Invariants: in other builds no failpoint can be enabled. While no failpoint is enabled, reaching
//! one costs one atomic load. No lock is held while a term sleeps.

pub use table::{NAMES, disable, enable, enable_all, hit, in_use, mark_in_use, status};

/// Whether this build has failpoints.
pub const ENABLED: bool = cfg!(failpoints);

/// The action of a term.
#[derive(Clone, PartialEq, Debug)]
enum FailpointAction {
    /// Does nothing.
    Off,
    /// Returns a value to the code at the failpoint.
    Return(String),
    /// Blocks the thread for this time.
    Sleep(std::time::Duration),
    /// Terminates the process with this message.
    Panic(String),
    /// Prints the name of the failpoint to standard output.
    Print,
}

mod terms {
    //! Parser and evaluator for the terms of a failpoint.

    use std::time::Duration;

    use super::FailpointAction;

    enum Modifier {
        Probability(f64),
        Times(u64),
    }

    struct FailpointTerm {
        modifiers: Vec<Modifier>,
        act: FailpointAction,
    }

    /// The terms of a failpoint.
    pub struct Terms {
        chain: Vec<FailpointTerm>,
        /// Text from which the terms were parsed.
        pub text: String,
        /// Number of evaluations in which a term was selected.
        pub count: u64,
    }

    impl Terms {
        /// Parses terms. Returns `None` if they are invalid.
        pub fn parse(text: &str) -> Option<Self> {
            let mut chain = Vec::new();
            for part in text.split("->") {
                chain.push(term(part)?);
            }
            Some(Self {
                chain,
                text: text.to_owned(),
                count: 0,
            })
        }

        /// Returns the action for one evaluation of the failpoint. `chance` returns a random number
        /// from zero to one for each percentage.
        pub fn next(&mut self, mut chance: impl FnMut() -> f64) -> FailpointAction {
            for term in &mut self.chain {
                let allowed = term.modifiers.iter_mut().all(|modifier| match modifier {
                    Modifier::Probability(share) => chance() <= *share,
                    Modifier::Times(0) => false,
                    Modifier::Times(left) => {
                        *left -= 1;
                        true
                    }
                });
                if allowed {
                    self.count += 1;
                    return term.act.clone();
                }
            }
            FailpointAction::Off
        }
    }

    fn term(mut text: &str) -> Option<FailpointTerm> {
        let mut modifiers = Vec::new();
        while text.starts_with(|c: char| c.is_ascii_digit()) {
            let end = text.find(|c: char| !c.is_ascii_digit() && c != '.')?;
            let number = &text[..end];
            modifiers.push(match text.as_bytes()[end] {
                b'%' => Modifier::Probability(number.parse::<f64>().ok()? / 100.0),
                b'*' => Modifier::Times(number.parse().ok()?),
                _ => return None,
            });
            text = &text[end + 1..];
        }
        let (action, value) = match text.split_once('(') {
            Some((action, rest)) => (action, Some(rest.strip_suffix(')')?)),
            None => (text, None),
        };
        let act = match action {
            "off" => FailpointAction::Off,
            "return" => FailpointAction::Return(unquoted(value.unwrap_or(""))?),
            "sleep" => FailpointAction::Sleep(duration(value?)?),
            "panic" => FailpointAction::Panic(unquoted(value.unwrap_or(""))?),
            // `break` prints as well, because there is no debugger to stop in.
            "print" | "break" => FailpointAction::Print,
            _ => return None,
        };
        Some(FailpointTerm { modifiers, act })
    }

    fn unquoted(value: &str) -> Option<String> {
        if let Some(rest) = value.strip_prefix('"') {
            return rest.strip_suffix('"').map(str::to_owned);
        }
        let plain = value.is_empty() || value == "true" || value == "false";
        (plain || value.parse::<i64>().is_ok()).then(|| value.to_owned())
    }

    /// Parses a number of milliseconds or a quoted text with units.
    fn duration(value: &str) -> Option<Duration> {
        let Some(quoted) = value.strip_prefix('"') else {
            return value.parse().ok().map(Duration::from_millis);
        };
        let mut rest = quoted.strip_suffix('"')?;
        let mut seconds = 0.0;
        while !rest.is_empty() {
            let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
            let number: f64 = rest[..end].parse().ok()?;
            let tail = &rest[end..];
            let unit_end = tail
                .find(|c: char| c.is_ascii_digit())
                .unwrap_or(tail.len());
            seconds += number
                * match &tail[..unit_end] {
                    "ns" => 1e-9,
                    "us" | "µs" => 1e-6,
                    "ms" => 1e-3,
                    "s" => 1.0,
                    "m" => 60.0,
                    "h" => 3600.0,
                    _ => return None,
                };
            rest = &tail[unit_end..];
        }
        Duration::try_from_secs_f64(seconds).ok()
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        fn actions(text: &str, visits: usize) -> Vec<FailpointAction> {
            let mut terms = Terms::parse(text).unwrap();
            (0..visits).map(|_| terms.next(|| 0.5)).collect()
        }

        #[test]
        fn terms_apply_in_order() {
            let slept = FailpointAction::Sleep(Duration::from_millis(10));
            let end = FailpointAction::Panic(String::new());
            assert_eq!(
                actions("2*sleep(10)->1*off->panic", 5),
                [slept.clone(), slept, FailpointAction::Off, end.clone(), end]
            );
            assert_eq!(
                actions("1*print", 2),
                [FailpointAction::Print, FailpointAction::Off]
            );
            assert_eq!(actions("49.9%panic->print", 1), [FailpointAction::Print]);
            assert_eq!(actions("50%1*panic->print", 2)[1], FailpointAction::Print);
            assert_eq!(
                actions("return(\"a b\")", 1),
                [FailpointAction::Return("a b".to_owned())]
            );
            assert_eq!(
                actions("return(7)", 1),
                [FailpointAction::Return("7".to_owned())]
            );
            assert_eq!(
                actions("sleep(\"1m1.5s\")", 1),
                [FailpointAction::Sleep(Duration::from_millis(61_500))]
            );
        }

        #[test]
        fn invalid_terms_are_rejected() {
            for text in [
                "",
                "5",
                "5*",
                "explode",
                "sleep",
                "sleep(",
                "sleep(x)",
                "sleep(\"1x\")",
                "panic->",
                "5?panic",
                "return(\"a)",
                "sleep(\"99999999999999999999h\")",
            ] {
                assert!(Terms::parse(text).is_none(), "{text}");
            }
        }
    }
}

mod table {
    //! The table of failpoints and their terms.

    use std::{
        collections::BTreeMap,
        hash::{BuildHasher, RandomState},
        sync::{
            Mutex, MutexGuard,
            atomic::{AtomicBool, AtomicUsize, Ordering},
        },
        thread,
    };

    use super::{ENABLED, FailpointAction, terms::Terms};

    /// Names of all failpoints.
    pub const NAMES: &[&str] = &[
        "afterCommit",
        "afterStartDBTxn",
        "afterWritebackBuf",
        "applyAfterOpenSnapshot",
        "applyBeforeOpenSnapshot",
        "beforeApplyOneConfChange",
        "beforeApplyOneEntryNormal",
        "beforeCommit",
        "beforeLookupWhenForwardLeaseTimeToLive",
        "beforeLookupWhenLeaseTimeToLive",
        "beforeMoveVictims",
        "beforeProgressIfSync",
        "beforePublishing",
        "beforeRangeStreamChunk",
        "beforeSendWatchResponse",
        "beforeServeHTTPLeaseRenew",
        "beforeStartDBTxn",
        "beforeSyncWatchers",
        "beforeWritebackBuf",
        "commitAfterPreCommitHook",
        "commitBeforePreCommitHook",
        "compactAfterAcquiredBatchTxLock",
        "compactAfterCommitBatch",
        "compactAfterCommitScheduledCompact",
        "compactAfterSetFinishedCompact",
        "compactBeforeCommitBatch",
        "compactBeforeCommitScheduledCompact",
        "compactBeforeSetFinishedCompact",
        "defragBeforeCopy",
        "defragBeforeRename",
        "defragOpenFileError",
        "defragdbFail",
        "raftAfterApplySnap",
        "raftAfterSave",
        "raftAfterSaveSnap",
        "raftAfterWALRelease",
        "raftBeforeAdvance",
        "raftBeforeApplySnap",
        "raftBeforeFollowerSend",
        "raftBeforeLeaderSend",
        "raftBeforeSave",
        "raftBeforeSaveSnap",
        "raftBeforeWALSaveSnaphot",
        "raftDropHeartbeat",
        "takeoverAfterConversion",
        "takeoverAfterRecord",
        "takeoverAfterVote",
        "takeoverBeforeRecord",
        "walAfterSync",
        "walBeforeSync",
    ];

    static ACTIVE: Mutex<BTreeMap<&'static str, Terms>> = Mutex::new(BTreeMap::new());
    static ACTIVE_COUNT: AtomicUsize = AtomicUsize::new(0);
    static IN_USE: AtomicBool = AtomicBool::new(false);

    /// Records that failpoints can be enabled in this process.
    pub fn mark_in_use() {
        IN_USE.store(true, Ordering::Release);
    }

    /// Returns true if failpoints can be enabled in this process.
    pub fn in_use() -> bool {
        ENABLED && IN_USE.load(Ordering::Acquire)
    }

    fn set() -> MutexGuard<'static, BTreeMap<&'static str, Terms>> {
        ACTIVE.lock().expect("the lock is not poisoned")
    }

    fn known(name: &str) -> Option<&'static str> {
        NAMES.iter().copied().find(|known| *known == name)
    }

    /// Enables a failpoint with these terms.
    pub fn enable(name: &str, terms: &str) -> Result<(), &'static str> {
        let name = known(name).ok_or("failpoint: failpoint does not exist")?;
        let terms = Terms::parse(terms).ok_or("failpoint: could not parse terms")?;
        let mut set = set();
        set.insert(name, terms);
        ACTIVE_COUNT.store(set.len(), Ordering::Release);
        Ok(())
    }

    /// Enables several failpoints, given as `name=terms;name=terms`.
    pub fn enable_all(text: &str) -> Result<(), String> {
        for part in text.split(';').filter(|part| !part.is_empty()) {
            let (name, terms) = part
                .split_once('=')
                .ok_or_else(|| format!("bad failpoint {part:?}"))?;
            enable(name, terms).map_err(|reason| format!("{part}: {reason}"))?;
        }
        Ok(())
    }

    /// Disables a failpoint.
    pub fn disable(name: &str) -> Result<(), &'static str> {
        let name = known(name).ok_or("failpoint: failpoint does not exist")?;
        let mut set = set();
        let before = set.remove(name);
        ACTIVE_COUNT.store(set.len(), Ordering::Release);
        before.map(drop).ok_or("failpoint: failpoint is disabled")
    }

    /// Returns the terms of a failpoint and how often one was selected.
    pub fn status(name: &str) -> Result<(String, u64), &'static str> {
        let name = known(name).ok_or("failpoint: failpoint does not exist")?;
        let set = set();
        let terms = set.get(name).ok_or("failpoint: failpoint is disabled")?;
        Ok((terms.text.clone(), terms.count))
    }

    /// Evaluates a failpoint and runs its action. Returns the value of a `return` term.
    pub fn hit(name: &str) -> Option<String> {
        if !ENABLED || ACTIVE_COUNT.load(Ordering::Acquire) == 0 {
            return None;
        }
        let act = set().get_mut(name)?.next(chance);
        match act {
            FailpointAction::Off => None,
            FailpointAction::Return(value) => Some(value),
            FailpointAction::Sleep(time) => {
                thread::sleep(time);
                None
            }
            FailpointAction::Panic(text) => {
                let message = if text.is_empty() { name } else { &text };
                eprintln!("panic: failpoint panic: {message}");
                // Like a panic in Go: exits immediately with status 2.
                std::process::exit(2)
            }
            FailpointAction::Print => {
                println!("failpoint print: {name}");
                None
            }
        }
    }

    fn chance() -> f64 {
        let drawn = RandomState::new().hash_one(0) >> 11;
        #[allow(clippy::cast_precision_loss, reason = "53 bits are exact")]
        let drawn = drawn as f64;
        drawn / (1_u64 << 53) as f64
    }
}
