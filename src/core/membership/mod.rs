//! Cluster membership. The member set is replicated state: it changes only when a configuration
//! change is applied, in the same batch as the consistent index. No other module stores a member
//! list.
//!
//! Invariants:
//! - the `learner` flag of the stored members defines the voters. Raft's configuration is derived
//!   from it, and only the additional state of a joint configuration is stored separately;
//! - a removed id is never used again, and no two members share a peer URL;
//! - at least one voter remains.
//!
//! Stored format: bucket `Members` maps an id (8 bytes big-endian) to a `Member` message. Bucket
//! `MembersRemoved` maps an id to an empty value, or to the index of its removal (8 bytes
//! big-endian) until a quorum has acknowledged it. Bucket `Cluster` holds `clusterId` (8 bytes
//! big-endian), `clusterVersion` (text), `downgrade` (text, during a downgrade) and, in a joint
//! configuration, `joint` (a `ConfState` message without `voters` and `learners`).

mod cluster;
mod initial;
mod member;
#[cfg(test)]
mod tests;
mod url;
pub(crate) mod version;

pub use cluster::{CLUSTER_ID, Cluster, recorded_id};
pub use initial::{
    BootstrapError, InitialCluster, assign_ids, initial_members, parse_initial_cluster,
    verify_advertised, verify_local,
};
pub use member::{Backup, Member, cluster_id, member_id, restored_cluster_id};
pub use url::{UrlError, parse_url, parse_urls};
#[doc(hidden)]
pub use version::Version;
