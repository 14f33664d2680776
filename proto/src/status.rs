//! The status of a failed call: a gRPC code and a message.
//!
//! The table at the end lists each error of etcd that can occur here, with the code and message that a client sees. A
//! test compares it with `proto/reference/errors.tsv`. The functions of [`Status`] create messages with details.

use std::borrow::Cow;

/// The entry among the errors of a status response while the member's store is damaged.
pub const STORE_DAMAGED: &str = "trilith: the database file is damaged";

/// gRPC status codes with their names and numbers.
#[allow(missing_docs)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// The code with this number.
    pub fn from_number(number: u8) -> Option<Code> {
        use Code::*;
        const ALL: [Code; 17] = [
            Ok,
            Canceled,
            Unknown,
            InvalidArgument,
            DeadlineExceeded,
            NotFound,
            AlreadyExists,
            PermissionDenied,
            ResourceExhausted,
            FailedPrecondition,
            Aborted,
            OutOfRange,
            Unimplemented,
            Internal,
            Unavailable,
            DataLoss,
            Unauthenticated,
        ];
        ALL.get(usize::from(number)).copied()
    }
}

/// The status of a failed call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// The gRPC code, by which a client decides whether to retry.
    pub code: Code,
    /// The message, as a client shows it.
    pub message: Cow<'static, str>,
}

impl Status {
    /// Creates a status with a fixed message.
    pub const fn new(code: Code, message: &'static str) -> Status {
        Status { code, message: Cow::Borrowed(message) }
    }

    /// An internal failure that the client did not cause.
    pub fn internal(message: impl std::fmt::Display) -> Status {
        Status { code: Code::Internal, message: Cow::Owned(format!("etcdserver: {message}")) }
    }
}

/// The status of a successful call.
pub static OK: Status = Status::new(Code::Ok, "");

/// gRPC's status for an exceeded deadline. As in etcd, proposals also fail with it if there is no leader in time.
pub const DEADLINE_EXCEEDED: Status = Status::new(Code::DeadlineExceeded, "context deadline exceeded");

macro_rules! statuses {
    ($($name:ident = $reference:literal, $code:ident, $message:literal;)*) => {
        $(
            #[doc = concat!("`", $message, "`")]
            pub const $name: Status = Status::new(Code::$code, $message);
        )*

        /// All statuses of the table, with their names in `proto/reference/errors.tsv`.
        pub const ALL: &[(&str, Status)] = &[$(($reference, $name)),*];
    };
}

statuses! {
    AUTH_FAILED = "ErrGRPCAuthFailed", InvalidArgument,
        "etcdserver: authentication failed, invalid user ID or password";
    AUTH_NOT_ENABLED = "ErrGRPCAuthNotEnabled", FailedPrecondition, "etcdserver: authentication is not enabled";
    AUTH_OLD_REVISION = "ErrGRPCAuthOldRevision", InvalidArgument, "etcdserver: revision of auth store is old";
    BAD_LEADER_TRANSFEREE = "ErrGRPCBadLeaderTransferee", FailedPrecondition, "etcdserver: bad leader transferee";
    CANCELED = "ErrGRPCCanceled", Canceled, "etcdserver: request canceled";
    CLUSTER_ID_MISMATCH = "ErrGRPCClusterIDMismatch", FailedPrecondition, "etcdserver: cluster ID mismatch";
    CLUSTER_VERSION_UNAVAILABLE = "ErrGRPCClusterVersionUnavailable", FailedPrecondition,
        "etcdserver: cluster version not found during downgrade";
    COMPACTED = "ErrGRPCCompacted", OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    CORRUPT = "ErrGRPCCorrupt", DataLoss, "etcdserver: corrupt cluster";
    DOWNGRADE_IN_PROCESS = "ErrGRPCDowngradeInProcess", FailedPrecondition,
        "etcdserver: cluster has a downgrade job in progress";
    DUPLICATE_KEY = "ErrGRPCDuplicateKey", InvalidArgument, "etcdserver: duplicate key given in txn request";
    EMPTY_KEY = "ErrGRPCEmptyKey", InvalidArgument, "etcdserver: key is not provided";
    FUTURE_REV = "ErrGRPCFutureRev", OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    INVALID_AUTH_MGMT = "ErrGRPCInvalidAuthMgmt", InvalidArgument, "etcdserver: invalid auth management";
    INVALID_AUTH_TOKEN = "ErrGRPCInvalidAuthToken", Unauthenticated, "etcdserver: invalid auth token";
    INVALID_CLIENT_API_VERSION = "ErrGRPCInvalidClientAPIVersion", InvalidArgument,
        "etcdserver: invalid client api version";
    INVALID_DOWNGRADE_TARGET_VERSION = "ErrGRPCInvalidDowngradeTargetVersion", InvalidArgument,
        "etcdserver: invalid downgrade target version";
    INVALID_SORT_OPTION = "ErrGRPCInvalidSortOption", InvalidArgument, "etcdserver: invalid sort option";
    KEY_NOT_FOUND = "ErrGRPCKeyNotFound", InvalidArgument, "etcdserver: key not found";
    LEADER_CHANGED = "ErrGRPCLeaderChanged", Unavailable, "etcdserver: leader changed";
    LEASE_EXIST = "ErrGRPCLeaseExist", FailedPrecondition, "etcdserver: lease already exists";
    LEASE_NOT_FOUND = "ErrGRPCLeaseNotFound", NotFound, "etcdserver: requested lease not found";
    LEASE_PROVIDED = "ErrGRPCLeaseProvided", InvalidArgument, "etcdserver: lease is provided";
    LEASE_TTL_TOO_LARGE = "ErrGRPCLeaseTTLTooLarge", OutOfRange, "etcdserver: too large lease TTL";
    LEARNER_NOT_READY = "ErrGRPCLearnerNotReady", FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader";
    MEMBER_BAD_URLS = "ErrGRPCMemberBadURLs", InvalidArgument, "etcdserver: given member URLs are invalid";
    MEMBER_EXIST = "ErrGRPCMemberExist", FailedPrecondition, "etcdserver: member ID already exist";
    MEMBER_NOT_FOUND = "ErrGRPCMemberNotFound", NotFound, "etcdserver: member not found";
    MEMBER_NOT_ENOUGH_STARTED = "ErrGRPCMemberNotEnoughStarted", Unknown,
        "etcdserver: re-configuration failed due to not enough started members";
    MEMBER_NOT_LEARNER = "ErrGRPCMemberNotLearner", FailedPrecondition,
        "etcdserver: can only promote a learner member";
    NO_LEADER = "ErrGRPCNoLeader", Unavailable, "etcdserver: no leader";
    NO_SPACE = "ErrGRPCNoSpace", ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    NOT_CAPABLE = "ErrGRPCNotCapable", FailedPrecondition, "etcdserver: not capable";
    NOT_LEADER = "ErrGRPCNotLeader", FailedPrecondition, "etcdserver: not leader";
    NOT_SUPPORTED_FOR_LEARNER = "ErrGRPCNotSupportedForLearner", FailedPrecondition,
        "etcdserver: rpc not supported for learner";
    PEER_URL_EXIST = "ErrGRPCPeerURLExist", FailedPrecondition, "etcdserver: Peer URLs already exists";
    PERMISSION_DENIED = "ErrGRPCPermissionDenied", PermissionDenied, "etcdserver: permission denied";
    PERMISSION_NOT_GIVEN = "ErrGRPCPermissionNotGiven", InvalidArgument, "etcdserver: permission not given";
    PERMISSION_NOT_GRANTED = "ErrGRPCPermissionNotGranted", FailedPrecondition,
        "etcdserver: permission is not granted to the role";
    REQUEST_TOO_LARGE = "ErrGRPCRequestTooLarge", InvalidArgument, "etcdserver: request is too large";
    ROLE_ALREADY_EXIST = "ErrGRPCRoleAlreadyExist", FailedPrecondition, "etcdserver: role name already exists";
    ROLE_EMPTY = "ErrGRPCRoleEmpty", InvalidArgument, "etcdserver: role name is empty";
    ROLE_NOT_FOUND = "ErrGRPCRoleNotFound", FailedPrecondition, "etcdserver: role name not found";
    ROLE_NOT_GRANTED = "ErrGRPCRoleNotGranted", FailedPrecondition,
        "etcdserver: role is not granted to the user";
    ROOT_ROLE_NOT_EXIST = "ErrGRPCRootRoleNotExist", FailedPrecondition,
        "etcdserver: root user does not have root role";
    ROOT_USER_NOT_EXIST = "ErrGRPCRootUserNotExist", FailedPrecondition,
        "etcdserver: root user does not exist";
    TOO_MANY_REQUESTS = "ErrGRPCRequestTooManyRequests", Unknown, "etcdserver: too many requests";
    TOO_MANY_LEARNERS = "ErrGRPCTooManyLearners", FailedPrecondition,
        "etcdserver: too many learner members in cluster";
    UNHEALTHY = "ErrGRPCUnhealthy", Unavailable, "etcdserver: unhealthy cluster";
    STOPPED = "ErrGRPCStopped", Unavailable, "etcdserver: server stopped";
    TIMEOUT = "ErrGRPCTimeout", Unavailable, "etcdserver: request timed out";
    TIMEOUT_CONNECTION_LOST = "ErrGRPCTimeoutDueToConnectionLost", Unavailable,
        "etcdserver: request timed out, possibly due to connection lost";
    TIMEOUT_LEADER_TRANSFER = "errors.ErrTimeoutLeaderTransfer", Unknown,
        "etcdserver: request timed out, leader transfer took too long";
    TIMEOUT_LEADER_FAIL = "ErrGRPCTimeoutDueToLeaderFail", Unavailable,
        "etcdserver: request timed out, possibly due to previous leader failure";
    TOO_MANY_OPS = "ErrGRPCTooManyOps", InvalidArgument, "etcdserver: too many operations in txn request";
    UNKNOWN_METHOD = "errors.ErrUnknownMethod", Unknown, "etcdserver: unknown method";
    USER_ALREADY_EXIST = "ErrGRPCUserAlreadyExist", FailedPrecondition, "etcdserver: user name already exists";
    USER_EMPTY = "ErrGRPCUserEmpty", InvalidArgument, "etcdserver: user name is empty";
    USER_NOT_FOUND = "ErrGRPCUserNotFound", FailedPrecondition, "etcdserver: user name not found";
    VALUE_PROVIDED = "ErrGRPCValueProvided", InvalidArgument, "etcdserver: value is provided";
    WATCH_CANCELED = "ErrGRPCWatchCanceled", Canceled, "etcdserver: watch canceled";
    WRONG_DOWNGRADE_VERSION_FORMAT = "ErrGRPCWrongDowngradeVersionFormat", InvalidArgument,
        "etcdserver: wrong downgrade target version format";
    NO_PASSWORD_USER = "auth.ErrNoPasswordUser", Unknown,
        "auth: authentication failed, password was given for no password user";
    VERIFY_ONLY = "auth.ErrVerifyOnly", Unknown, "auth: token signing attempted with verify-only key";
    NOT_PRIMARY = "lease.ErrNotPrimary", Unknown, "not a primary lessor";
    PROPOSAL_DROPPED = "raft.ErrProposalDropped", Unknown, "raft proposal dropped";
    HEALTH_UNKNOWN_SERVICE = "health.unknownService", NotFound, "unknown service";
    ELECTION_NO_LEADER = "concurrency.ErrElectionNoLeader", Unknown, "election: no leader";
    ELECTION_NOT_LEADER = "concurrency.ErrElectionNotLeader", Unknown, "election: not leader";
    MISSING_LEADER_KEY = "v3election.ErrMissingLeaderKey", Unknown, "\"leader\" field must be provided";
    SESSION_EXPIRED = "concurrency.ErrSessionExpired", Unknown, "mutex: session is expired";
    RANGE_STREAM_FILTER = "status(RangeStream filter)", Unimplemented,
        "RangeStream does not support revision filters";
    RANGE_STREAM_SORT = "status(RangeStream sort)", Unimplemented,
        "RangeStream does not support custom sort orders";
}
