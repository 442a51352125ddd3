//! Keeps a salvaged store from losing its authentication or its administrator.

use bytes::Bytes;
use fated_core::{
    auth::{AuthStore, ENABLED_KEY, REVISION_KEY, ROOT},
    backend::{Backend, Bucket, View, WriteBatch},
    kernel::DiskError,
};
use fated_lmdb::{Lmdb, StoreReport};
use fated_proto::authpb::User;
use prost::Message;

fn is_incomplete(report: &StoreReport) -> bool {
    let mut buckets = report.incomplete.iter().map(|(bucket, _)| *bucket);
    buckets.any(|bucket| matches!(bucket, Bucket::Auth | Bucket::AuthUsers | Bucket::AuthRoles))
}

/// Enables authentication if its setting is lost, and then adds root if that user is lost. Keeps
/// the auth revision, because the logins in the log depend on it.
pub fn replace_lost_records(store: &Lmdb, report: &StoreReport) -> Result<(), DiskError> {
    if !is_incomplete(report) {
        return Ok(());
    }
    let view = View::new(store.clone())?;
    let auth = AuthStore::load(&view)?;
    let lacks_revision = view.find(Bucket::Auth, REVISION_KEY)?.is_none();
    let mut tables = report.incomplete.iter();
    // Until authentication is first enabled, the table has at most the revision.
    let was_ever_enabled = match tables.find(|(bucket, _)| *bucket == Bucket::Auth) {
        Some((_, Some(missing))) => *missing > u64::from(lacks_revision),
        Some((_, None)) => lacks_revision && auth.user(ROOT).is_some(),
        None => false,
    };
    let enables = was_ever_enabled && view.find(Bucket::Auth, ENABLED_KEY)?.is_none();
    let mut batch = WriteBatch::default();
    if enables {
        println!("lost: whether authentication is enabled; it is assumed to be");
        batch.put(Bucket::Auth, ENABLED_KEY.into(), Bytes::from_static(&[1]));
    }
    if (enables || auth.is_enabled()) && auth.user(ROOT).is_none() {
        println!(
            "lost: user \"root\"; after the restore, set its password with a client certificate \
             for root"
        );
        // No password matches an empty hash.
        let root = User {
            name: ROOT.into(),
            roles: vec![ROOT.to_owned()],
            ..User::default()
        };
        batch.put(Bucket::AuthUsers, ROOT.into(), root.encode_to_vec().into());
    }
    store.commit(&batch).map(drop)
}

/// Prints whether authentication is enabled, if that may differ from the damaged store. A lost
/// write may have enabled it.
pub fn print_state(view: &View<Lmdb>, report: &StoreReport, lacks_writes: bool) {
    if (lacks_writes || is_incomplete(report))
        && let Ok(auth) = AuthStore::load(view)
    {
        match auth.is_enabled() {
            true => println!("warning: authentication is enabled in the file"),
            false => println!("warning: authentication is disabled in the file"),
        }
    }
}
