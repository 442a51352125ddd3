//! Methods of the client port, and names of the gRPC status codes.

use crate::api::descriptors;

/// Labels of a method.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct MethodLabels {
    pub service: String,
    pub name: String,
    /// Streaming type of the method.
    pub rpc_type: &'static str,
}

/// Type of a call with one message in each direction.
pub(super) const UNARY: &str = "unary";

/// Names of the status codes, indexed by code.
pub(super) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Returns all methods: those of the API and those of gRPC's health service.
pub(super) fn all() -> Vec<MethodLabels> {
    let health = [
        ("Check", UNARY),
        ("List", UNARY),
        ("Watch", "server_stream"),
    ];
    let health = health.map(|(name, rpc_type)| MethodLabels {
        service: "grpc.health.v1.Health".to_owned(),
        name: name.to_owned(),
        rpc_type,
    });
    let methods = descriptors::methods().map(|method| MethodLabels {
        service: method.parent_service().full_name().to_owned(),
        name: method.name().to_owned(),
        rpc_type: match (method.is_client_streaming(), method.is_server_streaming()) {
            (false, false) => UNARY,
            (false, true) => "server_stream",
            (true, false) => "client_stream",
            (true, true) => "bidi_stream",
        },
    });
    methods.chain(health).collect()
}
