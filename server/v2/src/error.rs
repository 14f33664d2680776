//! The errors of `/v2/keys`, with etcd's codes, messages and statuses, and the v3 errors that lead to them.

use http::StatusCode;
use trilith_rpc::status::{self, Code, Status};

use crate::event::push_string;

/// An error code of the v2 API, with its HTTP status and its message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Kind(u16, StatusCode, &'static str);

macro_rules! kinds {
    ($($name:ident = $code:literal, $status:ident, $message:literal;)*) => {
        $(pub(crate) const $name: Kind = Kind($code, StatusCode::$status, $message);)*
    };
}

kinds! {
    KEY_NOT_FOUND = 100, NOT_FOUND, "Key not found";
    COMPARE_FAILED = 101, PRECONDITION_FAILED, "Compare failed";
    NOT_A_FILE = 102, FORBIDDEN, "Not a file";
    NOT_A_DIRECTORY = 104, BAD_REQUEST, "Not a directory";
    KEY_EXISTS = 105, PRECONDITION_FAILED, "Key already exists";
    ROOT_IS_READ_ONLY = 107, BAD_REQUEST, "Root is read only";
    DIRECTORY_NOT_EMPTY = 108, FORBIDDEN, "Directory not empty";
    UNAUTHORIZED = 110, UNAUTHORIZED, "The request requires user authentication";
    PREV_VALUE_REQUIRED = 201, BAD_REQUEST, "PrevValue is Required in POST form";
    INVALID_TTL = 202, BAD_REQUEST, "The given TTL in POST form is not a number";
    INVALID_INDEX = 203, BAD_REQUEST, "The given index in POST form is not a number";
    INVALID_FIELD = 209, BAD_REQUEST, "Invalid field";
    INVALID_FORM = 210, BAD_REQUEST, "Invalid POST form";
    VALUE_ON_REFRESH = 211, BAD_REQUEST, "Value provided on refresh";
    REFRESH_WITHOUT_TTL = 212, BAD_REQUEST, "A TTL must be provided on refresh";
    INTERNAL = 300, INTERNAL_SERVER_ERROR, "Raft Internal Error";
    INDEX_CLEARED = 401, BAD_REQUEST, "The event in requested index is outdated and cleared";
}

/// What etcd says to a client that may not make its request.
pub(crate) const INSUFFICIENT_CREDENTIALS: &str = "Insufficient credentials";

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Error {
    pub(crate) kind: Kind,
    pub(crate) cause: Vec<u8>,
    /// The revision at which the request failed; 0 if it did not depend on one.
    pub(crate) index: i64,
}

impl Kind {
    pub(crate) fn because(self, cause: impl AsRef<[u8]>) -> Error {
        Error { kind: self, cause: cause.as_ref().to_vec(), index: 0 }
    }
}

impl Error {
    pub(crate) fn at(self, index: i64) -> Error {
        Error { index, ..self }
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.kind.1
    }

    pub(crate) fn to_json(&self) -> String {
        let Kind(code, _, message) = self.kind;
        let mut json = format!(r#"{{"errorCode":{code},"message":"{message}""#);
        if !self.cause.is_empty() {
            json.push_str(r#","cause":"#);
            push_string(&mut json, &self.cause);
        }
        json + &format!(",\"index\":{}}}\n", self.index)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        match status {
            _ if is_unauthorized(&status) => UNAUTHORIZED.because(INSUFFICIENT_CREDENTIALS),
            _ if is_too_large(&status) => INVALID_FORM.because(&*status.message),
            _ => INTERNAL.because(&*status.message),
        }
    }
}

/// Whether a call may succeed after a new login.
pub(crate) fn needs_login(status: &Status) -> bool {
    [status::USER_EMPTY, status::INVALID_AUTH_TOKEN, status::AUTH_OLD_REVISION].contains(status)
}

pub(crate) fn is_unauthorized(status: &Status) -> bool {
    needs_login(status)
        || [status::PERMISSION_DENIED, status::AUTH_FAILED, status::NO_PASSWORD_USER].contains(status)
}

fn is_too_large(status: &Status) -> bool {
    *status == status::REQUEST_TOO_LARGE
        || (status.code == Code::ResourceExhausted && status.message.contains("larger than max"))
}

/// Whether a failed write has surely changed nothing. etcd applies the write that exceeds its quota, for example.
pub(crate) fn had_no_effect(status: &Status) -> bool {
    is_unauthorized(status)
        || is_too_large(status)
        || [status::LEASE_NOT_FOUND, status::TOO_MANY_OPS].contains(status)
}
