//! Prints the server's answers in etcd's five output formats, byte for byte as etcd's tool does.
//!
//! A [`Printer`] formats an [`Answer`] and writes it to standard output. Keys and values may contain any bytes.

mod fields;
mod fit;
mod json;
mod simple;
mod table;

pub(crate) use fit::{CELL_CHARS_MAX, fit};
pub(crate) use json::{MESSAGES, message_to_json, value_to_json};
pub(crate) use simple::event_type;
pub(crate) use table::draw;

use prost::Message;
use trilith_proto::etcdserverpb as pb;

use crate::exit::Failure;
use crate::terminal::print_out;

/// The output format (`--write-out`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Json,
    Fields,
    Table,
    Protobuf,
}

impl Format {
    /// # Errors
    /// Code 4: the format is unknown.
    pub(crate) fn parse(name: &str) -> Result<Format, Failure> {
        Ok(match name {
            "simple" => Format::Simple,
            "json" => Format::Json,
            "fields" => Format::Fields,
            "table" => Format::Table,
            "protobuf" => Format::Protobuf,
            _ => return Err(Failure::bad_feature("unsupported output format")),
        })
    }
}

/// The result of an endpoint's health check.
#[derive(Debug)]
pub(crate) struct Health {
    pub(crate) endpoint: String,
    /// The duration of the check, in Go's format.
    pub(crate) took: String,
    /// Empty if the endpoint is healthy.
    pub(crate) error: String,
}

impl Health {
    fn healthy(&self) -> bool {
        self.error.is_empty()
    }
}

/// An answer that can be printed. Some answers come with values from the command line, because the server's response
/// does not repeat them.
#[derive(Debug)]
pub(crate) enum Answer<'a> {
    Get(&'a pb::RangeResponse),
    Put(&'a pb::PutResponse),
    Delete(&'a pb::DeleteRangeResponse),
    Txn(&'a pb::TxnResponse),
    Watch(&'a pb::WatchResponse),
    Grant(&'a pb::LeaseGrantResponse),
    /// The lease's id.
    Revoke(i64, &'a pb::LeaseRevokeResponse),
    KeepAlive(&'a pb::LeaseKeepAliveResponse),
    TimeToLive {
        answer: &'a pb::LeaseTimeToLiveResponse,
        /// Whether the keys were requested (`--keys`).
        keys: bool,
    },
    Leases(&'a pb::LeaseLeasesResponse),
    Alarm(&'a pb::AlarmResponse),
    Downgrade {
        /// The last word of the command.
        action: &'static str,
        answer: &'a pb::DowngradeResponse,
    },
    MemberList(&'a pb::MemberListResponse),
    MemberAdd(&'a pb::MemberAddResponse),
    /// The member's id.
    MemberRemove(u64, &'a pb::MemberRemoveResponse),
    /// The member's id.
    MemberUpdate(u64, &'a pb::MemberUpdateResponse),
    /// The member's id.
    MemberPromote(u64, &'a pb::MemberPromoteResponse),
    /// The ids of the old and the new leader.
    MoveLeader(u64, u64, &'a pb::MoveLeaderResponse),
    /// A success message, for responses that only have a header.
    Done(String, Option<pb::ResponseHeader>),
    AuthStatus(&'a pb::AuthStatusResponse),
    /// The user's name.
    UserGet(&'a str, &'a pb::AuthUserGetResponse),
    /// The role's name.
    RoleGet(&'a str, &'a pb::AuthRoleGetResponse),
    UserList(&'a pb::AuthUserListResponse),
    RoleList(&'a pb::AuthRoleListResponse),
    Health(&'a [Health]),
    /// Each with its endpoint.
    Status(&'a [(String, pb::StatusResponse)]),
    /// Each with its endpoint.
    HashKv(&'a [(String, pb::HashKvResponse)]),
}

/// Prints answers in one format.
#[derive(Clone, Debug)]
pub(crate) struct Printer {
    pub(crate) format: Format,
    /// Whether to print keys, values and ids in hexadecimal.
    pub(crate) hex: bool,
    /// Whether the simple format omits the keys.
    pub(crate) value_only: bool,
    /// The width of the terminal, if the output goes to one.
    pub(crate) columns: Option<usize>,
}

impl Printer {
    /// # Errors
    /// Code 4: the format is unknown.
    pub(crate) fn new(format: &str, hex: bool) -> Result<Printer, Failure> {
        Ok(Printer { format: Format::parse(format)?, hex, value_only: false, columns: None })
    }

    /// Writes an answer to standard output.
    ///
    /// # Errors
    /// Code 4: the format does not support this answer. See also [`Failure::output`].
    pub(crate) fn print(&self, answer: &Answer<'_>) -> Result<(), Failure> {
        print_out(&self.render(answer)?)
    }

    fn render(&self, answer: &Answer<'_>) -> Result<Vec<u8>, Failure> {
        let unsupported = |name: &str| Failure::bad_feature(format!("{name} not supported as output format"));
        Ok(match self.format {
            Format::Simple => simple::render(answer, self.hex, self.value_only),
            Format::Json => json::render(answer, self.hex).into_bytes(),
            Format::Fields => {
                fields::render(answer, self.hex).ok_or_else(|| unsupported("fields"))?.into_bytes()
            }
            Format::Table => {
                table::render(answer, self.columns).ok_or_else(|| unsupported("table"))?.into_bytes()
            }
            Format::Protobuf if matches!(answer, Answer::Revoke(..)) => {
                return Err(Failure::bad_feature(
                    "marshal unsupported for type *clientv3.LeaseRevokeResponse",
                ));
            }
            Format::Protobuf => protobuf(answer).ok_or_else(|| unsupported("protobuf"))?,
        })
    }
}

/// Encodes an answer in protobuf. As in etcd's tool, answers about leases only have their header, and watch responses
/// only the fields that etcd's client keeps.
fn protobuf(answer: &Answer<'_>) -> Option<Vec<u8>> {
    let header =
        |header: &Option<pb::ResponseHeader>| header.map(|header| header.encode_to_vec()).unwrap_or_default();
    Some(match answer {
        Answer::Get(answer) => answer.encode_to_vec(),
        Answer::Put(answer) => answer.encode_to_vec(),
        Answer::Delete(answer) => answer.encode_to_vec(),
        Answer::Txn(answer) => answer.encode_to_vec(),
        Answer::Watch(answer) => pb::WatchResponse {
            header: answer.header,
            events: answer.events.clone(),
            compact_revision: answer.compact_revision,
            canceled: answer.canceled,
            created: answer.created,
            ..Default::default()
        }
        .encode_to_vec(),
        Answer::Grant(answer) => header(&answer.header),
        Answer::KeepAlive(answer) => header(&answer.header),
        Answer::TimeToLive { answer, .. } => header(&answer.header),
        Answer::Leases(answer) => header(&answer.header),
        Answer::Alarm(answer) => answer.encode_to_vec(),
        Answer::Downgrade { answer, .. } => answer.encode_to_vec(),
        Answer::MemberList(answer) => answer.encode_to_vec(),
        Answer::MemberAdd(answer) => answer.encode_to_vec(),
        Answer::MemberRemove(_, answer) => answer.encode_to_vec(),
        Answer::MemberUpdate(_, answer) => answer.encode_to_vec(),
        Answer::MemberPromote(_, answer) => answer.encode_to_vec(),
        Answer::MoveLeader(_, _, answer) => answer.encode_to_vec(),
        Answer::Done(_, header) => pb::AuthEnableResponse { header: *header }.encode_to_vec(),
        Answer::AuthStatus(answer) => answer.encode_to_vec(),
        Answer::UserGet(_, answer) => answer.encode_to_vec(),
        Answer::RoleGet(_, answer) => answer.encode_to_vec(),
        Answer::UserList(answer) => answer.encode_to_vec(),
        Answer::RoleList(answer) => answer.encode_to_vec(),
        Answer::Revoke(..) | Answer::Health(_) | Answer::Status(_) | Answer::HashKv(_) => return None,
    })
}

#[cfg(test)]
mod tests;
