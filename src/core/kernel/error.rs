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
    (
        $($number:literal $name:ident $code:ident $text:literal)* ;
        $($bare_number:literal $bare:ident $bare_text:literal)*
    ) => {
        /// An error returned to a client, with etcd's exact code and text. Members send it to each
        /// other by number.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum ApiError {
            $(#[doc = $text] $name,)*
            $(#[doc = $bare_text] $bare,)*
        }

        impl ApiError {
            /// Every error.
            pub const ALL: &'static [Self] = &[$(Self::$name,)* $(Self::$bare,)*];

            /// Returns the number of this error in messages between members and in the state
            /// hash. It is never zero.
            pub const fn number(self) -> u32 {
                match self {
                    $(Self::$name => $number,)*
                    $(Self::$bare => $bare_number,)*
                }
            }

            /// Returns the error with a number received from another member, or `None` for zero
            /// and unknown numbers.
            #[deny(unreachable_patterns, reason = "two errors must not share a number")]
            pub const fn from_number(number: u32) -> Option<Self> {
                match number {
                    $($number => Some(Self::$name),)*
                    $($bare_number => Some(Self::$bare),)*
                    _ => None,
                }
            }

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

// The numbers are sent to peers and hashed into the state, so they never change and are never
// reused. A new error gets the next free number, at any position in the table.
//
// `TooManyRequests` and `MemberNotEnoughStarted` have the code Unknown: etcd returns its
// client-side error type for these two, and clients identify them by their text.
api_errors! {
    1 EmptyKey InvalidArgument "key is not provided"
    2 KeyNotFound InvalidArgument "key not found"
    3 ValueProvided InvalidArgument "value is provided"
    4 LeaseProvided InvalidArgument "lease is provided"
    5 TooManyOps InvalidArgument "too many operations in txn request"
    6 DuplicateKey InvalidArgument "duplicate key given in txn request"
    7 InvalidClientApiVersion InvalidArgument "invalid client api version"
    8 InvalidSortOption InvalidArgument "invalid sort option"
    9 MemberBadUrls InvalidArgument "given member URLs are invalid"
    10 RequestTooLarge InvalidArgument "request is too large"
    11 UserEmpty InvalidArgument "user name is empty"
    12 RoleEmpty InvalidArgument "role name is empty"
    13 AuthFailed InvalidArgument "authentication failed, invalid user ID or password"
    14 PermissionNotGiven InvalidArgument "permission not given"
    15 InvalidAuthMgmt InvalidArgument "invalid auth management"
    16 AuthOldRevision InvalidArgument "revision of auth store is old"
    17 WrongDowngradeVersionFormat InvalidArgument "wrong downgrade target version format"
    18 InvalidDowngradeTargetVersion InvalidArgument "invalid downgrade target version"
    19 LeaseNotFound NotFound "requested lease not found"
    20 MemberNotFound NotFound "member not found"
    21 PermissionDenied PermissionDenied "permission denied"
    22 InvalidAuthToken Unauthenticated "invalid auth token"
    23 Compacted OutOfRange "mvcc: required revision has been compacted"
    24 FutureRev OutOfRange "mvcc: required revision is a future revision"
    25 LeaseTtlTooLarge OutOfRange "too large lease TTL"
    26 NoSpace ResourceExhausted "mvcc: database space exceeded"
    90 DefragmentDiskFull ResourceExhausted
        "no space left on device for a copy of the store; free disk space and defragment again"
    91 DefragmentRefused ResourceExhausted
        "no address space, descriptor or permission for a copy of the store, or the disk has \
         damaged it; see the member's log"
    27 TooManyRequests Unknown "too many requests"
    28 LeaseExist FailedPrecondition "lease already exists"
    29 MemberExist FailedPrecondition "member ID already exist"
    30 PeerUrlExist FailedPrecondition "Peer URLs already exists"
    31 MemberNotEnoughStarted Unknown "re-configuration failed due to not enough started members"
    32 MemberNotLearner FailedPrecondition "can only promote a learner member"
    33 LearnerNotReady FailedPrecondition
        "can only promote a learner member which is in sync with leader"
    34 TooManyLearners FailedPrecondition "too many learner members in cluster"
    35 ClusterIdMismatch FailedPrecondition "cluster ID mismatch"
    36 NotLeader FailedPrecondition "not leader"
    37 NotCapable FailedPrecondition "not capable"
    38 NotSupportedForLearner FailedPrecondition "rpc not supported for learner"
    39 BadLeaderTransferee FailedPrecondition "bad leader transferee"
    40 RootUserNotExist FailedPrecondition "root user does not exist"
    41 RootRoleNotExist FailedPrecondition "root user does not have root role"
    42 UserAlreadyExist FailedPrecondition "user name already exists"
    43 UserNotFound FailedPrecondition "user name not found"
    44 RoleAlreadyExist FailedPrecondition "role name already exists"
    45 RoleNotFound FailedPrecondition "role name not found"
    46 RoleNotGranted FailedPrecondition "role is not granted to the user"
    47 PermissionNotGranted FailedPrecondition "permission is not granted to the role"
    48 AuthNotEnabled FailedPrecondition "authentication is not enabled"
    49 ClusterVersionUnavailable FailedPrecondition "cluster version not found during downgrade"
    50 DowngradeInProcess FailedPrecondition "cluster has a downgrade job in progress"
    51 NoInflightDowngrade FailedPrecondition "no inflight downgrade job"
    52 NoLeader Unavailable "no leader"
    53 LeaderChanged Unavailable "leader changed"
    54 Stopped Unavailable "server stopped"
    55 Timeout Unavailable "request timed out"
    56 TimeoutDueToLeaderFail Unavailable
        "request timed out, possibly due to previous leader failure"
    57 TimeoutDueToConnectionLost Unavailable "request timed out, possibly due to connection lost"
    58 TimeoutWaitAppliedIndex Unavailable
        "request timed out, waiting for the applied index took too long"
    59 Unhealthy Unavailable "unhealthy cluster"
    60 Corrupt DataLoss "corrupt cluster"
    61 WatchCanceled Canceled "watch canceled"
    62 Canceled Canceled "request canceled"
    63 DeadlineExceeded DeadlineExceeded "context deadline exceeded"
    // Limits that etcd does not have.
    70 ResponseTooLarge ResourceExhausted "response is too large; read fewer keys in one request"
    71 TooManyKeys ResourceExhausted "txn request examines too many keys; use narrower ranges"
    72 ResponseDropped Internal "the request took effect, but its response is too large"
    ;
    // Errors without a gRPC code in etcd, with their complete text.
    64 NoPasswordUser "auth: authentication failed, password was given for no password user"
    65 UnknownMethod "etcdserver: unknown method"
}

impl ApiError {
    /// Returns true if the member that has sent this error may be unable to serve calls that other
    /// members serve. The failed call may have taken effect.
    #[doc(hidden)]
    pub const fn is_member_failure(self) -> bool {
        matches!(
            self,
            Self::NoLeader
                | Self::Stopped
                | Self::Timeout
                | Self::TimeoutDueToLeaderFail
                | Self::TimeoutDueToConnectionLost
                | Self::TimeoutWaitAppliedIndex
                | Self::Corrupt
                | Self::NotSupportedForLearner
        )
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
    /// The log is damaged. The text names the file and the offset.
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

impl Fault {
    /// Returns true if the store or the log is damaged, so that a copy from another member helps.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Disk(error) => error.kind == DiskErrorKind::Corrupt,
            Self::Log(_) => true,
            Self::State(_) | Self::Stopped | Self::Removed => false,
        }
    }
}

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
        DiskErrorKind::Corrupt => write!(f, "the data on disk is damaged ({error})"),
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
