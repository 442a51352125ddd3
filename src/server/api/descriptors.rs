//! The RPCs as described by their protobuf descriptors, so that no list of methods has to be
//! maintained.

use std::sync::LazyLock;

use fated_proto as pb;
use prost_reflect::{DescriptorPool, MethodDescriptor};

/// Descriptors of all messages and services.
pub static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(pb::DESCRIPTORS).expect("generated descriptors are valid")
});

/// Returns all methods of all services.
pub(super) fn methods() -> impl Iterator<Item = MethodDescriptor> {
    let services = POOL.services();
    services.flat_map(|service| service.methods().collect::<Vec<_>>())
}

/// Returns the method with this name. Method names are unique across services, which a test
/// verifies.
pub(super) fn method(name: &str) -> Option<MethodDescriptor> {
    methods().find(|method| method.name() == name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use fated_core::kernel::Request;

    use super::*;

    #[test]
    fn each_name_is_one_method() {
        let names: BTreeSet<String> = methods().map(|method| method.name().to_owned()).collect();
        assert_eq!(names.len(), methods().count());
        assert_eq!(method("Put").unwrap().parent_service().name(), "KV");
        assert_eq!(method("put"), None);
    }

    /// The paths in the core's table of requests are those of existing methods.
    #[test]
    fn request_paths_match_existing_methods() {
        for request in [
            Request::Put(Default::default()),
            Request::HashKv(Default::default()),
            Request::MemberPromote(Default::default()),
        ] {
            let path = request.kind().rpc.unwrap();
            let (service, name) = path[1..].split_once('/').unwrap();
            let found = method(name).unwrap();
            assert_eq!(found.parent_service().full_name(), service);
        }
    }
}
