//! Tables of what the checks allow and forbid.

/// Packages below `src` that are deterministic and independent of a runtime.
pub const CORE: &str = "core proxy v2";

/// Parts of the standard library that the core may use.
pub const CORE_STD: &str = "array borrow cmp collections::BTreeMap collections::BTreeSet \
    collections::BinaryHeap collections::VecDeque collections::btree_map collections::btree_set \
    collections::vec_deque convert error::Error fmt hint::black_box iter marker mem \
    net::Ipv6Addr num ops slice str string sync::Arc time::Duration vec";

/// Words that are forbidden in the core, one per line.
pub const CORE_BANNED: &[&str] = &[
    "async", ".await",
    "HashMap", "HashSet",
    "f32", "f64", "rand",
    "Mutex", "RwLock", "RefCell", "OnceCell", "OnceLock", "LazyLock",
    "thread_local!", "static mut", "unsafe",
    "print!", "println!", "eprint!", "eprintln!", "dbg!",
    ".unwrap()", "Drop for", "SystemTime",
];

/// Exceptions for the core: file, word, reason.
pub const CORE_EXCUSED: &[(&str, &str, &str)] = &[
    ("src/core/backend/memory.rs", "RwLock",
     "the handle outlives the node, as a disk does; a queue writes while the node reads"),
    ("src/core/backend/view.rs", "sync::atomic",
     "one thread counts its reads; a `Cell` would remove `Sync` from public types"),
    ("src/core/kernel/mutant.rs", "thread_local!",
     "one run is one thread; only simulation builds have it, and it is set before a run"),
    ("src/core/kernel/mutant.rs", "cell", "see above"),
    ("src/core/kernel/bound.rs", "thread_local!", "as for planted bugs"),
    ("src/core/kernel/bound.rs", "cell", "see above"),
    ("src/core/kernel/bound.rs", "RefCell", "see above"),
    ("src/core/kernel/effect.rs", "panic::Location",
     "where a line of the log was written is a constant"),
    ("src/core/reactor.rs", "async", "the event loop waits for its host"),
    ("src/core/reactor.rs", ".await", "see above"),
    ("src/core/host/executor.rs", "Mutex", "the I/O queues of a host share it; no actor uses it"),
    ("src/core/host/port.rs", "future", "see above"),
];

/// Enums of events, effects, mail and records, by the start of their patterns. A match over one
/// must name every variant, so that a new variant causes a compile error in every relevant place.
pub const PROTOCOL_ENUMS: &[&str] = &[
    "Event::", "Effect::", "Mail::", "Input::", "DiskOp::", "LinkOp::", "Body::", "Message::",
    "EntryKind::", "Notice::", "Record::", "Owner::", "IoQueue::",
];

/// Files that may have a catch-all arm for these enums, with the reason.
pub const CATCH_ALL_EXCUSED: &[(&str, &str)] = &[
    ("src/server/host/wal.rs", "a worker returns an error for the operations of other queues"),
];

/// Methods of ports that may have a default, with the reason.
pub const DEFAULTS_EXCUSED: &[(&str, &str)] = &[
    ("find_all", "it only repeats `find`, and implementations in other programs must compile"),
    ("digest", "a backend without it skips a comparison, and those in other programs must compile"),
];

/// Markers of unfinished work. Assembled with `concat!`, so that this file does not match.
pub const UNFINISHED_MARKERS: &[&str] = &[
    concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("HA", "CK"),
    concat!("to", "do!"), concat!("unimpl", "emented!"), concat!("#[ig", "nore"),
];

/// Functions and traits that read PEM files in the server's dependencies.
pub const PEM_READERS: &[&str] = &[
    "PemObject", "from_pem", "from_pem_file", "from_pem_slice", "pem_file_iter", "pem_slice_iter",
    "parse_x509_pem", "iter_from_buffer",
];

/// Former private names of this project, with the established terms that replace them.
pub const PRIVATE: &[(&str, &str)] = &[
    ("desk", "responder"), ("lane", "io_queue"), ("meter", "metrics"), ("patience", "timeout"),
    ("greeting", "handshake"), ("birth", "grant_index"), ("founder", "initial member"),
    ("heir", "transferee"), ("seat", "slot"), ("sheet", "what it is"), ("judge", "checker"),
    ("upkeep", "maintenance"), ("parted", "pre-encoded"), ("story", "message"), ("guide", "bias"),
    ("alike", "shared"), ("room", "admission, or space"), ("flying", "in flight"),
];

/// Local paths and registry hosts. Also assembled with `concat!`.
pub const MACHINES: &[&str] = &[
    concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("/Us", "ers/"), concat!("/wo", "rk/"),
    concat!("/tm", "p/wt"), concat!("arti", "factory"), concat!("jfr", "og"), concat!("nex", "us"),
    concat!("index.cra", "tes.io"), concat!("static.cra", "tes.io"), concat!("npm", "js"),
    concat!("py", "pi.org"), concat!("proxy.gol", "ang"), concat!("gop", "roxy"),
];

pub const FILE_LINES_MAX: usize = 700;
pub const LINE_CHARS_MAX: usize = 100;
pub const FUNCTION_LINES_MAX: usize = 90;

/// Files that may have longer lines, with the reason.
pub const LONG_LINES: &[(&str, &str)] = &[
    ("src/server/config/flags.rs", "one flag a line: the table is read as columns"),
];
