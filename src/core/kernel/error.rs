//! Error types. An `ApiError` is returned to the client, a `Fault` stops this member, and a panic
//! indicates a bug.

use std::fmt;

use super::{DiskError, DiskErrorKind};

/// gRPC status codes, by their numbers on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Code {
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

macro_rules! api_errors {
    ($($name:ident $code:ident $text:literal)* ; $($bare:ident $bare_text:literal)*) => {
        /// An error returned to a client, with etcd's exact code and text. Members send it to each
        /// other by number.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum ApiError {
            $(#[doc = $text] $name,)*
            $(#[doc = $bare_text] $bare,)*
        }

        impl ApiError {
            /// Every error, in the order of the numbers.
            pub const ALL: &'static [Self] = &[$(Self::$name,)* $(Self::$bare,)*];

            /// Returns the gRPC status code.
            pub const fn code(self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)*
                    $(Self::$bare => Code::Unknown,)*
                }
            }

            /// Returns the message, which clients compare.
            pub const fn text(self) -> &'static str {
                match self {
                    $(Self::$name => concat!("etcdserver: ", $text),)*
                    $(Self::$bare => $bare_text,)*
                }
            }
        }
    };
}

// `TooManyRequests` and `MemberNotEnoughStarted` have the code Unknown: etcd returns its
// client-side error type for these two, and clients identify them by their text.
api_errors! {
    EmptyKey InvalidArgument "key is not provided"
    KeyNotFound InvalidArgument "key not found"
    ValueProvided InvalidArgument "value is provided"
    LeaseProvided InvalidArgument "lease is provided"
    TooManyOps InvalidArgument "too many operations in txn request"
    DuplicateKey InvalidArgument "duplicate key given in txn request"
    InvalidClientApiVersion InvalidArgument "invalid client api version"
    InvalidSortOption InvalidArgument "invalid sort option"
    MemberBadUrls InvalidArgument "given member URLs are invalid"
    RequestTooLarge InvalidArgument "request is too large"
    UserEmpty InvalidArgument "user name is empty"
    RoleEmpty InvalidArgument "role name is empty"
    AuthFailed InvalidArgument "authentication failed, invalid user ID or password"
    PermissionNotGiven InvalidArgument "permission not given"
    InvalidAuthMgmt InvalidArgument "invalid auth management"
    AuthOldRevision InvalidArgument "revision of auth store is old"
    WrongDowngradeVersionFormat InvalidArgument "wrong downgrade target version format"
    InvalidDowngradeTargetVersion InvalidArgument "invalid downgrade target version"
    LeaseNotFound NotFound "requested lease not found"
    MemberNotFound NotFound "member not found"
    PermissionDenied PermissionDenied "permission denied"
    InvalidAuthToken Unauthenticated "invalid auth token"
    Compacted OutOfRange "mvcc: required revision has been compacted"
    FutureRev OutOfRange "mvcc: required revision is a future revision"
    LeaseTtlTooLarge OutOfRange "too large lease TTL"
    NoSpace ResourceExhausted "mvcc: database space exceeded"
    TooManyRequests Unknown "too many requests"
    LeaseExist FailedPrecondition "lease already exists"
    MemberExist FailedPrecondition "member ID already exist"
    PeerUrlExist FailedPrecondition "Peer URLs already exists"
    MemberNotEnoughStarted Unknown "re-configuration failed due to not enough started members"
    MemberNotLearner FailedPrecondition "can only promote a learner member"
    LearnerNotReady FailedPrecondition
        "can only promote a learner member which is in sync with leader"
    TooManyLearners FailedPrecondition "too many learner members in cluster"
    ClusterIdMismatch FailedPrecondition "cluster ID mismatch"
    NotLeader FailedPrecondition "not leader"
    NotCapable FailedPrecondition "not capable"
    NotSupportedForLearner FailedPrecondition "rpc not supported for learner"
    BadLeaderTransferee FailedPrecondition "bad leader transferee"
    RootUserNotExist FailedPrecondition "root user does not exist"
    RootRoleNotExist FailedPrecondition "root user does not have root role"
    UserAlreadyExist FailedPrecondition "user name already exists"
    UserNotFound FailedPrecondition "user name not found"
    RoleAlreadyExist FailedPrecondition "role name already exists"
    RoleNotFound FailedPrecondition "role name not found"
    RoleNotGranted FailedPrecondition "role is not granted to the user"
    PermissionNotGranted FailedPrecondition "permission is not granted to the role"
    AuthNotEnabled FailedPrecondition "authentication is not enabled"
    ClusterVersionUnavailable FailedPrecondition "cluster version not found during downgrade"
    DowngradeInProcess FailedPrecondition "cluster has a downgrade job in progress"
    NoInflightDowngrade FailedPrecondition "no inflight downgrade job"
    NoLeader Unavailable "no leader"
    LeaderChanged Unavailable "leader changed"
    Stopped Unavailable "server stopped"
    Timeout Unavailable "request timed out"
    TimeoutDueToLeaderFail Unavailable "request timed out, possibly due to previous leader failure"
    TimeoutDueToConnectionLost Unavailable "request timed out, possibly due to connection lost"
    TimeoutWaitAppliedIndex Unavailable
        "request timed out, waiting for the applied index took too long"
    Unhealthy Unavailable "unhealthy cluster"
    Corrupt DataLoss "corrupt cluster"
    WatchCanceled Canceled "watch canceled"
    Canceled Canceled "request canceled"
    DeadlineExceeded DeadlineExceeded "context deadline exceeded"
    ;
    // Errors without a gRPC code in etcd, with their complete text.
    NoPasswordUser "auth: authentication failed, password was given for no password user"
    UnknownMethod "etcdserver: unknown method"
}

impl ApiError {
    /// Returns the number of this error in messages between members. It is never zero.
    pub fn number(self) -> u32 {
        self as u32 + 1
    }

    /// Returns the error with a number received from another member, or `None` for zero and unknown
    /// numbers.
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL
            .get(usize::try_from(number.checked_sub(1)?).ok()?)
            .copied()
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

impl std::error::Error for ApiError {}

/// Reason why this member stops.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// A disk operation failed. An fsync is never retried, because after a failure it is undefined
    /// which data are durable.
    Disk(DiskError),
    /// The log is damaged. The text names the file, the offset and a remedy.
    Log(String),
    /// The stored state is inconsistent or contradicts the configuration.
    State(String),
    /// The member has shut down on request, after transferring leadership.
    Stopped,
    /// The member has been removed from the cluster.
    Removed,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(error) => write_disk_fault(error, f),
            Self::Log(text) | Self::State(text) => f.write_str(text),
            Self::Stopped => f.write_str("stopped by request"),
            Self::Removed => {
                f.write_str("the member has been permanently removed from the cluster")
            }
        }
    }
}

impl std::error::Error for Fault {}

/// Writes the cause and a remedy. Only an I/O error suggests replacing the disk, because a full
/// disk or missing permissions have other remedies.
fn write_disk_fault(error: &DiskError, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match error.kind {
        DiskErrorKind::Io => write!(
            f,
            "the disk failed, so nothing more can be acknowledged ({error}); repair or replace the \
             disk and start the member again"
        ),
        DiskErrorKind::Full => write!(
            f,
            "no space is left on the disk of the member, so nothing more can be \
             acknowledged ({}); start the member again when there is space: it keeps everything \
             that was acknowledged",
            error.detail
        ),
        DiskErrorKind::Refused => write!(
            f,
            "the system does not let the member use its files ({})",
            error.detail
        ),
        DiskErrorKind::Corrupt => write!(
            f,
            "the data on disk is damaged, so the member cannot continue ({error}); if the cluster \
             has other members, remove this one, empty its data directory and add it again, else \
             restore a copy of the directory"
        ),
        DiskErrorKind::Missing => write!(
            f,
            "a file of the member is missing ({error}); mount or restore the data directory and \
             start the member again"
        ),
    }
}

impl From<DiskError> for Fault {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

#[cfg(test)]
mod tests {
    use super::{ApiError, DiskError, DiskErrorKind, Fault};

    #[test]
    fn error_numbers_round_trip() {
        for error in ApiError::ALL {
            assert_eq!(ApiError::from_number(error.number()), Some(*error));
        }
        assert_eq!(ApiError::from_number(0), None);
        assert_eq!(ApiError::from_number(10_000), None);
    }

    /// Goal: every cause has its own text, and only an I/O error suggests replacing the disk.
    #[test]
    fn only_io_errors_suggest_a_new_disk() {
        let message = |kind| Fault::Disk(DiskError::new(kind, "/data: because")).to_string();
        for kind in [
            DiskErrorKind::Io,
            DiskErrorKind::Full,
            DiskErrorKind::Corrupt,
            DiskErrorKind::Missing,
            DiskErrorKind::Refused,
        ] {
            let text = message(kind);
            assert!(text.contains("/data: because"), "{text}");
            assert_eq!(
                text.contains("replace"),
                kind == DiskErrorKind::Io,
                "{text}"
            );
        }
        assert!(message(DiskErrorKind::Full).contains("no space"));
    }
}
