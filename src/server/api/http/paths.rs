//! Maps the paths of the JSON gateway to gRPC methods.

use prost_reflect::MethodDescriptor;

use crate::api::descriptors;

/// Paths below `/v3/` and the names of their methods.
const PATHS: &[(&str, &str)] = &[
    ("kv/range", "Range"),
    ("kv/put", "Put"),
    ("kv/deleterange", "DeleteRange"),
    ("kv/txn", "Txn"),
    ("kv/compaction", "Compact"),
    ("watch", "Watch"),
    ("lease/grant", "LeaseGrant"),
    ("lease/revoke", "LeaseRevoke"),
    ("kv/lease/revoke", "LeaseRevoke"),
    ("lease/keepalive", "LeaseKeepAlive"),
    ("lease/timetolive", "LeaseTimeToLive"),
    ("kv/lease/timetolive", "LeaseTimeToLive"),
    ("lease/leases", "LeaseLeases"),
    ("kv/lease/leases", "LeaseLeases"),
    ("cluster/member/add", "MemberAdd"),
    ("cluster/member/remove", "MemberRemove"),
    ("cluster/member/update", "MemberUpdate"),
    ("cluster/member/list", "MemberList"),
    ("cluster/member/promote", "MemberPromote"),
    ("maintenance/alarm", "Alarm"),
    ("maintenance/status", "Status"),
    ("maintenance/defragment", "Defragment"),
    ("maintenance/hash", "Hash"),
    ("maintenance/hashkv", "HashKV"),
    ("maintenance/snapshot", "Snapshot"),
    ("maintenance/transfer-leadership", "MoveLeader"),
    ("maintenance/downgrade", "Downgrade"),
    ("auth/enable", "AuthEnable"),
    ("auth/disable", "AuthDisable"),
    ("auth/status", "AuthStatus"),
    ("auth/authenticate", "Authenticate"),
    ("auth/user/add", "UserAdd"),
    ("auth/user/get", "UserGet"),
    ("auth/user/list", "UserList"),
    ("auth/user/delete", "UserDelete"),
    ("auth/user/changepw", "UserChangePassword"),
    ("auth/user/grant", "UserGrantRole"),
    ("auth/user/revoke", "UserRevokeRole"),
    ("auth/role/add", "RoleAdd"),
    ("auth/role/get", "RoleGet"),
    ("auth/role/list", "RoleList"),
    ("auth/role/delete", "RoleDelete"),
    ("auth/role/grant", "RoleGrantPermission"),
    ("auth/role/revoke", "RoleRevokePermission"),
    ("audit/revision", "Revision"),
    ("inspect/prefixes", "Prefixes"),
    ("lock/lock", "Lock"),
    ("lock/unlock", "Unlock"),
    ("election/campaign", "Campaign"),
    ("election/proclaim", "Proclaim"),
    ("election/leader", "Leader"),
    ("election/observe", "Observe"),
    ("election/resign", "Resign"),
];

/// Returns the path of a method.
pub fn path_of(method: &str) -> Option<String> {
    let (path, _) = PATHS.iter().find(|(_, name)| *name == method)?;
    Some(format!("/v3/{path}"))
}

/// Returns all paths of a method without their prefix `/v3/`.
pub fn suffixes_of(method: &str) -> impl Iterator<Item = &'static str> {
    let paths = PATHS.iter().filter(move |(_, name)| *name == method);
    paths.map(|(path, _)| *path)
}

/// Returns true if the call of this path waits until it holds a lock or leads an election.
pub(in crate::api) fn waits_for_lock(path: &str) -> bool {
    (suffixes_of("Lock").chain(suffixes_of("Campaign"))).any(|suffix| path.ends_with(suffix))
}

/// Returns the method for a path.
pub fn find(path: &str) -> Option<MethodDescriptor> {
    let below = path.strip_prefix("/v3/")?;
    let (_, name) = PATHS.iter().find(|(path, _)| *path == below)?;
    descriptors::method(name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn gateway_paths_match_the_grpc_methods() {
        let calls = descriptors::methods().map(|method| method.name().to_owned());
        let calls: BTreeSet<String> = calls.filter(|method| method != "RangeStream").collect();
        let named: BTreeSet<String> = PATHS.iter().map(|(_, name)| (*name).to_owned()).collect();
        assert_eq!(calls, named);
        let paths: BTreeSet<&str> = PATHS.iter().map(|(path, _)| *path).collect();
        assert_eq!(paths.len(), PATHS.len(), "no path twice");
        assert_eq!(find("/v3/watch").unwrap().name(), "Watch");
        assert_eq!(path_of("Range").as_deref(), Some("/v3/kv/range"));
        for unknown in ["/v3/", "/v3/kv", "/v3/kv/range/", "/v3alpha/kv/range"] {
            assert_eq!(find(unknown), None);
        }
    }
}
