//! Tests merged permissions against the union of the grants, and the rules of the auth store.

use std::collections::BTreeSet;

use bytes::Bytes;
use fated_proto::{
    authpb::{Permission, Role, UserAddOptions, permission::Type},
    etcdserverpb::AuthUserAddRequest,
};
use prost::Message;

use super::{AuthStore, PermissionCheck, Permissions, ROOT};
use crate::{
    apply::import::Import,
    backend::{Bucket, Memory, View, WriteBatch},
    kernel::{ApiError, Entropy, LogIndex, Login, TokenDigest},
};

fn grant(kind: Type, key: &'static str, range_end: &'static str) -> Permission {
    Permission {
        perm_type: kind as i32,
        key: Bytes::from_static(key.as_bytes()),
        range_end: Bytes::from_static(range_end.as_bytes()),
    }
}

/// Returns the bounds of a range as comparable keys. A single key ends at its successor, and an
/// open end is greater than all keys.
fn line(key: &str, range_end: &str) -> (Vec<u8>, Vec<u8>) {
    let from = key.as_bytes().to_vec();
    let end = match range_end {
        "" => [key.as_bytes(), b"\0"].concat(),
        "\0" => vec![0xff; 4],
        end => end.as_bytes().to_vec(),
    };
    (from, end)
}

/// Goal: permissions cover a request exactly if every part of it is granted by any role. Method:
/// splits the key space at all bounds that occur and checks each part separately.
#[test]
fn merged_ranges_cover_what_their_union_covers() {
    const KEYS: [&str; 9] = ["a", "a\0", "aa", "ab", "b", "b\0", "ba", "c", "d"];
    const ENDS: [&str; 11] = ["", "\0", "a", "a\0", "aa", "ab", "b", "ba", "c", "d", "e"];
    let mut entropy = Entropy::from_seed(7);
    let mut pick = |choices: &'static [&'static str]| {
        let at = entropy.below(choices.len() as u64);
        choices[usize::try_from(at).unwrap()]
    };
    let mut covered = 0;
    for round in 0..20_000 {
        // Includes empty and inverted ranges, which grant nothing.
        let grants: Vec<(&str, &str)> = (0..4).map(|_| (pick(&KEYS), pick(&ENDS))).collect();
        let stored: Vec<Permission> = grants
            .iter()
            .map(|(key, end)| grant(Type::Read, key, end))
            .collect();
        let roles = stored.chunks(1 + round % 4);
        let roles: Vec<_> = roles.map(|it| Permissions::merged(it.iter())).collect();
        let permissions = Permissions::union(roles.iter());
        let (key, range_end) = (pick(&KEYS), pick(&ENDS));
        let (from, end) = line(key, range_end);
        // A range whose end is not greater than its start needs only its first key.
        let end = if end <= from { line(key, "").1 } else { end };
        let lines: Vec<_> = grants.iter().map(|(key, end)| line(key, end)).collect();
        let mut cuts: BTreeSet<&Vec<u8>> = lines.iter().flat_map(|(a, b)| [a, b]).collect();
        cuts.insert(&from);
        let pieces = cuts.into_iter().filter(|cut| **cut >= from && **cut < end);
        let all = pieces
            .into_iter()
            .all(|cut| lines.iter().any(|(a, b)| a <= cut && cut < b));
        let found = permissions.may_read(key.as_bytes(), range_end.as_bytes());
        assert_eq!(found, all, "{grants:?} and {key:?}..{range_end:?}");
        // The later repetitions use the merged roles.
        let mut check = PermissionCheck::new(&permissions);
        assert!((0..12).all(|_| check.may_read(key.as_bytes(), range_end.as_bytes()) == all));
        assert!(!permissions.may_write(key.as_bytes(), range_end.as_bytes()));
        covered += u32::from(all);
    }
    assert!((2000..18_000).contains(&covered), "{covered}");
}

/// Goal: a set of keys, as of a lease, is permitted exactly if each key is, and its check takes one
/// lookup for each permitted range. Method: all subsets of keys at and between the bounds.
#[test]
fn a_set_of_keys_is_checked_by_ranges() {
    const KEYS: [&str; 9] = ["a", "b", "ba", "bb", "c", "c\0", "d", "e", "f"];
    let first = [
        grant(Type::Readwrite, "b", "c"),
        grant(Type::Read, "e", "\0"),
    ];
    let second = [
        grant(Type::Readwrite, "c", ""),
        grant(Type::Write, "d", "f"),
    ];
    let roles = [&first, &second].map(|it| Permissions::merged(it.iter()));
    let permissions = Permissions::union(roles.iter());
    for subset in 0..1_u32 << KEYS.len() {
        let mut check = PermissionCheck::new(&permissions);
        let chosen = (0..KEYS.len()).filter(|at| (subset >> at) & 1 == 1);
        let keys = BTreeSet::from_iter(chosen.map(|at| Bytes::from(KEYS[at])));
        let mut lookups = 0;
        let may_read = check.may_read_all(|from| {
            lookups += 1;
            keys.range(from..).next()
        });
        assert_eq!(
            may_read,
            keys.iter().all(|it| permissions.may_read(it, b""))
        );
        assert!(lookups <= 3);
        let may_write = check.may_write_all(|from| keys.range(from..).next());
        assert_eq!(
            may_write,
            keys.iter().all(|it| permissions.may_write(it, b""))
        );
    }
}

fn view() -> View<Memory> {
    View::new(Memory::default()).unwrap()
}

fn user(name: &str) -> AuthUserAddRequest {
    AuthUserAddRequest {
        name: name.to_owned(),
        hashed_password: format!("hash of {name}"),
        ..Default::default()
    }
}

fn login(user: &str, token: u8, revision: u64) -> Login {
    Login {
        user: user.to_owned(),
        token: TokenDigest::new([token; 16]),
        revision,
    }
}

/// Returns a store with the users `root` and `a`, where `a` may read `k`.
fn initial_store() -> (AuthStore, View<Memory>) {
    let mut view = view();
    let mut store = AuthStore::load(&view).unwrap();
    assert!(!store.is_used());
    store.add_user(&mut view, user(ROOT)).unwrap();
    store.add_user(&mut view, user("a")).unwrap();
    store.add_role(&mut view, "r".to_owned()).unwrap();
    let permission = Some(grant(Type::Read, "k", ""));
    store.grant_permission(&mut view, "r", permission).unwrap();
    store.grant_role(&mut view, "a", "r").unwrap();
    (store, view)
}

#[test]
fn auth_requires_the_root_user() {
    let (mut store, mut view) = initial_store();
    assert_eq!(store.enable(&mut view), Err(ApiError::RootRoleNotExist));
    store.grant_role(&mut view, ROOT, ROOT).unwrap();
    store.enable(&mut view).unwrap();
    for refused in [
        store.delete_user(&mut view, ROOT),
        store.revoke_role(&mut view, ROOT, ROOT),
        store.delete_role(&mut view, ROOT),
    ] {
        assert_eq!(refused, Err(ApiError::InvalidAuthMgmt));
    }
    store.check();
}

/// Goal: a reload restores the whole store, including tokens and merged permissions.
#[test]
fn a_reload_restores_the_auth_store() {
    let (mut store, mut view) = initial_store();
    store.grant_role(&mut view, ROOT, ROOT).unwrap();
    store.enable(&mut view).unwrap();
    let revision = store.revision();
    store
        .login(&mut view, login("a", 1, revision), LogIndex::new(9))
        .unwrap();
    store.take_written().unwrap();
    assert_eq!(AuthStore::load(&view).unwrap(), store);
    assert_eq!(store.holder(&TokenDigest::new([1; 16])), Some("a"));
    assert!(store.user("a").unwrap().permissions().may_read(b"k", b""));
}

/// Goal: a token is removed with its user, password or enabled authentication, and changes of roles
/// take effect immediately.
#[test]
fn a_token_ends_with_its_user_or_password() {
    let (mut store, mut view) = initial_store();
    let early = login("a", 1, store.revision());
    let refused = store.login(&mut view, early, LogIndex::new(1));
    assert_eq!(refused, Err(ApiError::AuthNotEnabled));
    store.grant_role(&mut view, ROOT, ROOT).unwrap();
    store.enable(&mut view).unwrap();
    let old = login("a", 1, store.revision() - 1);
    let refused = store.login(&mut view, old, LogIndex::new(1));
    assert_eq!(refused, Err(ApiError::AuthOldRevision));
    let tokens = |store: &AuthStore| store.tokens().count();
    for (index, change) in [
        AuthStore::delete_user as fn(&mut AuthStore, &mut View<Memory>, &str) -> _,
        |store, view, name| store.change_password(view, name, Some(Bytes::from_static(b"new"))),
        |store, view, _| {
            store.disable(view);
            store.enable(view)
        },
    ]
    .into_iter()
    .enumerate()
    {
        if store.user("a").is_none() {
            store.add_user(&mut view, user("a")).unwrap();
        }
        let next = login("a", 1, store.revision());
        let index = LogIndex::new(10 + index as u64);
        store.login(&mut view, next, index).unwrap();
        assert_eq!(tokens(&store), 1);
        change(&mut store, &mut view, "a").unwrap();
        assert_eq!(tokens(&store), 0);
        store.check();
    }
    assert!(!store.user("a").unwrap().permissions().may_read(b"k", b""));
    store.grant_role(&mut view, "a", "r").unwrap();
    assert!(store.user("a").unwrap().permissions().may_read(b"k", b""));
    store.delete_role(&mut view, "r").unwrap();
    assert!(!store.user("a").unwrap().permissions().may_read(b"k", b""));
}

#[test]
fn a_user_without_password_cannot_log_in() {
    let (mut store, mut view) = initial_store();
    let options = Some(UserAddOptions { no_password: true });
    let bare = AuthUserAddRequest {
        options,
        ..user("c")
    };
    store.add_user(&mut view, bare).unwrap();
    assert_eq!(store.user("c").unwrap().password(), None);
    store.grant_role(&mut view, ROOT, ROOT).unwrap();
    store.enable(&mut view).unwrap();
    let revision = store.revision();
    let refused = store.login(&mut view, login("c", 1, revision), LogIndex::new(1));
    assert_eq!(refused, Err(ApiError::AuthFailed));
}

/// Goal: users hold no copy of the grants of a role, after a change of it and after a reload.
#[test]
fn users_share_the_ranges_of_a_role() {
    let (mut store, mut view) = initial_store();
    store.grant_role(&mut view, ROOT, "r").unwrap();
    let permission = Some(grant(Type::Write, "m", "n"));
    store.grant_permission(&mut view, "r", permission).unwrap();
    for store in [AuthStore::load(&view).unwrap(), store] {
        let [first, second] = ["a", ROOT].map(|name| store.user(name).unwrap().permissions());
        assert!(first.may_write(b"m", b"") && first.shares_ranges(second));
    }
}

#[test]
fn a_permission_does_not_keep_its_log_entry() {
    let (mut store, mut view) = initial_store();
    let frame = Bytes::from(b"ab and other entries".to_vec());
    let permission = Some(Permission {
        perm_type: Type::Read as i32,
        key: frame.slice(..1),
        range_end: frame.slice(1..2),
    });
    store.grant_permission(&mut view, "r", permission).unwrap();
    assert_eq!(store.role("r").unwrap()[0], grant(Type::Read, "a", "b"));
    assert!(frame.is_unique());
}

/// Goal: a change of a role counts towards the budget of a step with the number of its users.
#[test]
fn a_change_of_a_role_counts_its_users() {
    let (mut store, mut view) = initial_store();
    for name in (0..100).map(|number| format!("u{number}")) {
        store.add_user(&mut view, user(&name)).unwrap();
        store.grant_role(&mut view, &name, "r").unwrap();
    }
    let before = view.read_bytes();
    let permission = Some(grant(Type::Write, "m", "n"));
    store.grant_permission(&mut view, "r", permission).unwrap();
    assert!(view.read_bytes() - before > 100_000);
}

/// Goal: an import omits permissions with an empty key, and merges those for the same range.
#[test]
fn an_imported_role_has_the_access_that_it_has_in_etcd() {
    let role = Role {
        name: "r".into(),
        key_permission: vec![
            grant(Type::Readwrite, "", "\0"),
            grant(Type::Read, "a", "b"),
            grant(Type::Read, "a", ""),
            grant(Type::Write, "a", "b"),
        ],
    };
    let (backend, mut batch) = (Memory::default(), WriteBatch::default());
    batch.put(Bucket::AuthRoles, "r".into(), role.encode_to_vec().into());
    let mut import = Import::new(&backend);
    import.add(&batch).unwrap();
    import.finish(0).unwrap();
    let store = AuthStore::load(&View::new(backend).unwrap()).unwrap();
    let expected = [grant(Type::Readwrite, "a", "b"), grant(Type::Read, "a", "")];
    assert_eq!(store.role("r").unwrap(), expected);
}
