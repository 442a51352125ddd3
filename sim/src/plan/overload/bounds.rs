//! Internal limits of the members that no simulated run would reach at their production values.
//! Here they are drawn small.
//!
//! Every limit of `kernel::limits` that members can reach has an entry here or a setting in the
//! plan. The others belong to the API layer (such as `LARGE_READS_MAX`), are assertions, or are
//! guarantees to clients that the model checks.

use std::collections::BTreeMap;

use fated_core::kernel::Entropy;

use crate::plan::draw;

/// Names that members pass to `bound!`, with the range from which the limit is drawn.
const BOUNDS: &[(&str, u64, u64)] = &[
    // Replication.
    ("INFLIGHT_APPENDS_MAX", 1, 16),
    ("INFLIGHT_BYTES_MAX", 64, 16 << 10),
    ("APPLY_BYTES_MAX", 1, 8 << 10),
    ("EVENTS_PER_STEP_MAX", 8, 64),
    // Storage.
    ("LOG_BYTES_MAX", 1 << 10, 128 << 10),
    ("WAL_WRITE_BYTES_MAX", 1, 16 << 10),
    ("BATCH_BYTES_MAX", 64, 32 << 10),
    ("compaction gathered", 4, 64),
    ("compaction sample", 1, 64),
    // Snapshots.
    ("SNAPSHOT_CHUNK_BYTES", 1 << 10, 32 << 10),
    ("SNAPSHOT_CHUNKS_INFLIGHT_MAX", 1, 8),
    ("SNAPSHOT_READ_BYTES", 512, 16 << 10),
    ("SNAPSHOTS_OPEN_MAX", 1, 4),
    // Ranges.
    ("CALLS_PER_RANGE_PART", 1, 16),
    ("RANGE_PARTS_MAX", 1, 8),
    ("RANGES_BYTES_MAX", 1, 16 << 10),
    // Leases.
    ("LEASE_REVOKE_BATCH_MAX", 1, 4),
    // Watches.
    ("WATCHES_PER_STREAM_MAX", 1, 8),
    ("STREAM_WINDOW_BYTES_MIN", 1, 8 << 10),
    ("watch control_max", 16, 64),
    ("HELD_BYTES_MAX", 8 << 10, 32 << 10),
    ("watch catchup_bytes", 1, 8 << 10),
    ("watch catchup_watches", 1, 8),
    ("watch catchup_events", 1, 64),
    // Revision metadata.
    ("REVISION_BYTES_MAX", 1, 64),
    // Failover.
    ("APPLIED_ID_RANGES_MAX", 1, 4),
    ("LEADER_WAIT_EVENTS_MAX", 1, 8),
    // Large requests and records.
    ("TXN_READ_BYTES_MAX", 1 << 10, 32 << 10),
    ("TXN_KEYS_MAX", 256, 4 << 10),
    ("SNAPSHOT_FRAME_BYTES_MAX", 1 << 10, 16 << 10),
    // Pages that workers read only under load.
    ("range parallel_calls", 1, 4),
    ("range short_keys", 1, 4),
    ("range page_tasks", 1, 4),
    ("step read_bytes", 1, 4 << 10),
    ("unsent bytes", 1, 64 << 10),
    ("response delay", 1, 1000),
];

/// Draws the limits. In half of the plans all have their production values. In the others, each is
/// small with a probability of one half.
pub(super) fn draw(entropy: &mut Entropy) -> BTreeMap<String, u64> {
    if entropy.one_in(2) {
        return BTreeMap::new();
    }
    let mut bound = |&(name, least, most): &(&str, u64, u64)| {
        let bound = draw::log_uniform(least, most, entropy);
        entropy.one_in(2).then(|| (name.to_owned(), bound))
    };
    BOUNDS.iter().filter_map(&mut bound).collect()
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::BOUNDS;

    /// Limits that members of a simulation do not reach, or that the plan sets elsewhere.
    const LIMITS_NOT_DRAWN: &str = "\
        MAIL_PER_STEP_MAX REQUEST_BYTES_MAX REQUEST_OVERHEAD_BYTES TXN_OPS_MAX \
        UNCOMMITTED_BYTES_MAX TXN_DEPTH_MAX TXN_PARTS_MAX RANGE_BYTES_MAX LEASE_KEYS_BYTES_MAX \
        GRANTS_BYTES_MAX \
        APPEND_BYTES_MAX APPLY_GAP_ENTRIES_MAX SEGMENT_BYTES WAL_PIECE_BYTES_MAX \
        BATCH_OPERATIONS_MAX OVERLAY_BYTES_MAX COMPACTION_GATHERED_MAX REWRITE_PART_BYTES \
        REWRITE_FREE_BYTES_MIN CATCHUP_REVISIONS_MAX STREAM_WINDOW_BYTES STREAM_WINDOWS_BYTES_MAX \
        CALLS_MAX RANGE_FIRST_KEYS RANGE_FIRST_BYTES RANGE_PART_KEYS RANGE_PART_BYTES \
        LARGE_READS_MAX LARGE_READS_BYTES_MAX SMALL_READ_KEYS LARGE_READ_BYTES RANGE_PIECE_BYTES \
        VITAL_CALLS_MAX PROPOSAL_BYTES_MAX FRAME_BYTES_MAX LEASE_TTL_SECONDS_MAX \
        CLIENT_RESPONSES_MAX CLIENT_RESPONSES_MIN \
        UNREAD_BODY_BYTES_MAX \
        UNREAD_BODY_SECONDS_MAX \
        COMPRESSED_ANSWER_BYTES_MAX \
        COMPRESSION_SLICE_BYTES TLS_HANDSHAKES_MAX TLS_HANDSHAKE_SECONDS_MAX \
        TLS_REJECTIONS_LOGGED_MAX V2_EVENTS_MAX V2_PATH_PARTS_MAX V2_FORM_BYTES_MAX V2_WRITES_MAX \
        V2_WAITS_MAX PROXY_CACHE_RESPONSES_MAX PROXY_CACHE_BYTES_MAX PROXY_CACHE_MILLIS_MAX \
        PROXY_WRITES_MAX PROXY_REQUESTS_MAX LARGE_REQUEST_BYTES";

    /// Goal: every new limit of the members is either drawn here or listed as an exception. Method:
    /// reads the names in `kernel::limits`.
    #[test]
    fn every_limit_is_drawn_or_listed() {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        let text = fs::read_to_string(here.join("../src/core/kernel/limits.rs")).unwrap();
        let names = text.lines().filter_map(|line| {
            let rest = line.strip_prefix("pub const ")?;
            Some(rest.split_once(':')?.0)
        });
        let names: Vec<&str> = names.collect();
        assert!(names.len() > 40, "the text was not understood");
        for name in names {
            let drawn = BOUNDS.iter().any(|(bound, _, _)| *bound == name);
            let elsewhere = LIMITS_NOT_DRAWN
                .split_whitespace()
                .any(|other| other == name);
            assert!(drawn != elsewhere, "{name} must be in one of the two lists");
        }
    }
}
