//! Users, roles, permissions and login tokens.
//!
//! All of it is replicated: members make equal decisions about equal log entries and store the same
//! tokens, which a new member receives with its snapshot. Users and roles are stored in etcd's
//! format, in buckets of the same names:
//!
//! ```text
//! auth       "authEnabled" -> 0 or 1, "authRevision" -> u64 big-endian,
//!            "token/" digest -> u64 big-endian, the index of its login; name of its user
//! authUsers  name -> authpb.User
//! authRoles  name -> authpb.Role
//! ```
//!
//! Invariants: the revision rises with every change of users and roles. The merged permissions of a
//! user always match the current grants of its roles.

mod permissions;
mod store;
#[cfg(test)]
mod tests;

pub use permissions::Permissions;
pub(crate) use permissions::{PermissionCheck, normalized_role};
pub use store::{AuthStore, ROOT, User};
#[doc(hidden)]
pub use store::{ENABLED_KEY, REVISION_KEY};
