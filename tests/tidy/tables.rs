//! Tables of what the checks allow and forbid.

/// Modules of layers 0 to 4, which are deterministic and independent of a runtime.
pub const CORE: &str = "kernel bolt raft wal backend mvcc watch lease membership auth apply node \
    v2 proxy";

/// Parts of the crate that each module may use, with the reason if it is not a lower layer.
/// Everything else is forbidden: the modules of layer 2 (raft to auth) do not depend on each other.
pub const ARROWS: &[(&str, &str, &str)] = &[
    // layer 0
    ("kernel", "pb", "requests and responses of the core are the API's own messages"),
    // layer 1
    ("backend", "kernel", ""),
    ("bolt", "", ""),
    // layer 2
    ("raft", "kernel", ""),
    ("wal", "kernel", ""),
    ("wal", "raft::Entry raft::EntryKind raft::HardState raft::SnapshotMeta",
        "the log stores what raft wants stored"),
    ("wal", "pb::fated::record", "rare records are protobuf"),
    ("mvcc", "kernel backend", ""),
    ("mvcc", "pb::fated::audit", "who wrote a revision is stored as it is told"),
    ("mvcc", "pb::mvccpb", "the stored record is the API's key-value; a copy would cost each read"),
    ("watch", "kernel", ""),
    ("watch", "pb::mvccpb pb::etcdserverpb", "requests and events pass through as they are"),
    ("lease", "kernel backend", ""),
    ("lease", "pb::fated::record", "leases in files of etcd's are protobuf"),
    ("membership", "kernel backend", ""),
    ("membership", "pb::etcdserverpb::Member pb::fated::peer", "members are stored as protobuf"),
    ("auth", "kernel backend", ""),
    ("auth", "pb::authpb pb::etcdserverpb::AuthUserAddRequest",
        "users and roles are stored as etcd stores them"),
    // layer 3
    ("apply", "kernel pb backend bolt raft mvcc watch lease membership auth", ""),
    // next to layer 3: uses the core through client requests
    ("v2", "kernel", ""),
    ("v2", "pb", "requests and responses are the API's own messages, records are protobuf"),
    // layer 4
    ("node", "kernel pb backend raft wal mvcc watch lease membership auth apply", ""),
    ("proxy", "kernel pb", "it stands in front of members and shares no state with them"),
    // layer 5
    ("host/port", "kernel", ""),
    ("host/executor", "kernel backend", ""),
    ("host/lmdb", "kernel backend", ""),
    ("host/lmdb", "host::platform", "what systems do differently, behind one function each"),
    ("host/lmdb", "host::failpoint", "one place lies inside; in usual builds it is empty"),
    ("host/platform", "", ""),
    ("host/wire", "kernel", ""),
    ("reactor", "kernel backend node proxy host::port", ""),
    // layer 6
    ("net", "", ""),
    ("tls", "kernel net", ""),
    ("host/tokio", "kernel backend wal host net tls", ""),
    ("api", "kernel pb net tls v2", ""),
    ("api", "apply::export", "a download is a file of etcd's, made of what the core hands out"),
    ("cli", "kernel pb backend wal membership node proxy reactor host api net tls",
        "the program, put together"),
    ("cli", "apply bolt mvcc raft::EntryKind raft::HardState",
        "fatedutl reads and makes stores without a node"),
    ("fuzz", "kernel backend bolt raft wal apply node host api cli tls",
        "decoders of all layers, in one table"),
];

/// Parts of the simulator that each of its modules may use. The dependencies have no cycles.
pub const SIM_ARROWS: &[(&str, &str)] = &[
    ("check", ""),
    ("plan", ""),
    ("counters", "plan"),
    ("device", "counters"),
    ("observe", "counters device"),
    ("mutants", "plan observe"),
    ("world", "check plan counters device observe mutants"),
    ("run", "check plan counters observe world"),
];

/// External crates that each module may use. All others are forbidden there. Layer 6 may use all.
pub const CRATES: &[(&str, &str)] = &[
    ("kernel", "bytes prost"),
    ("backend", "bytes crc32fast"),
    ("raft", "bytes"),
    ("wal", "bytes crc32fast prost"),
    ("mvcc", "bytes crc32c prost"),
    ("watch", "bytes prost"),
    ("lease", "bytes prost"),
    ("bolt", ""),
    ("membership", "bytes prost sha1"),
    ("auth", "bytes prost"),
    ("apply", "bytes crc32c prost prost_types"),
    ("node", "bytes prost"),
    ("proxy", "bytes prost"),
    ("v2", "bytes prost"),
    ("host/port", "bytes"),
    ("host/executor", "bytes"),
    ("host/lmdb", "bytes crc32fast heed rustix"),
    ("host/platform", "libmimalloc_sys prometheus rustix"),
    ("host/wire", "crc32fast"),
    ("reactor", ""),
];

/// Parts of the standard library that the core may use.
pub const CORE_STD: &str = "array borrow cmp collections::BTreeMap collections::BTreeSet \
    collections::BinaryHeap collections::VecDeque collections::btree_map collections::btree_set \
    collections::vec_deque convert error::Error fmt iter marker mem net::Ipv6Addr num ops slice \
    str string sync::Arc time::Duration vec";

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
    ("src/core/kernel/mutant.rs", "thread_local!",
     "one run is one thread; only simulation builds have it, and it is set before a run"),
    ("src/core/kernel/mutant.rs", "cell", "see above"),
    ("src/core/kernel/bound.rs", "thread_local!", "as for planted bugs"),
    ("src/core/kernel/bound.rs", "cell", "see above"),
    ("src/core/kernel/bound.rs", "RefCell", "see above"),
    ("src/core/kernel/effect.rs", "panic::Location",
     "where a line of the log was written is a constant"),
];

/// Enums defined in this crate, by the start of their patterns. A match over one must name every
/// variant, so that a new variant causes a compile error in every relevant place.
pub const OWN_ENUMS: &[&str] = &[
    "Event::", "Effect::", "Mail::", "Input::", "DiskOp::", "LinkOp::", "Body::", "Message::",
    "EntryKind::", "Notice::", "Request::", "Response::", "Record::", "Owner::", "IoQueue::",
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
