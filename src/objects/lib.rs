//! The object stores that hold backups: directories, S3, Google Cloud Storage and Azure.
//!
//! [`BackupUrl`] names a store, [`BackupKeys`] holds the keys of a key file, and [`BackupStore`]
//! implements the trait of `fated-backup` with both.
//!
//! Invariant: no error contains a credential or a key.

#![forbid(unsafe_code)]

mod age;
mod directories;
mod keys;
mod providers;
mod responses;
mod store;
mod throttling;
mod url;

pub use directories::{create_durable, sync_name};
pub use keys::BackupKeys;
pub use store::BackupStore;
pub use url::BackupUrl;
