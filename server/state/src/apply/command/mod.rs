//! The payload of a normal log entry: etcdserverpb.InternalRaftRequest. The codec here skips the forty fields that are
//! empty in each entry.
//!
//! Each entry holds exactly one request. An entry without one, or with an unknown one, must not be skipped, because
//! the other members apply it.

pub mod v2;

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, encode_key, encode_varint, encoded_len_varint};
use trilith_proto::{etcdserverpb as pb, membershippb};

use crate::auth::Identity;

const FIELD_ID: u32 = 1;
/// A request of the v2 API.
const FIELD_V2: u32 = 2;
const FIELD_HEADER: u32 = 100;

/// The request of an entry. Variants have the names and numbers of the fields of InternalRaftRequest.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Command {
    #[prost(message, tag = "3")]
    Range(pb::RangeRequest),
    #[prost(message, tag = "4")]
    Put(pb::PutRequest),
    #[prost(message, tag = "5")]
    DeleteRange(pb::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(pb::TxnRequest),
    #[prost(message, tag = "7")]
    Compaction(pb::CompactionRequest),
    #[prost(message, tag = "8")]
    LeaseGrant(pb::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    LeaseRevoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(pb::AlarmRequest),
    #[prost(message, tag = "11")]
    LeaseCheckpoint(pb::LeaseCheckpointRequest),
    #[prost(message, tag = "1000")]
    AuthEnable(pb::AuthEnableRequest),
    #[prost(message, tag = "1011")]
    AuthDisable(pb::AuthDisableRequest),
    #[prost(message, tag = "1012")]
    Authenticate(pb::InternalAuthenticateRequest),
    #[prost(message, tag = "1013")]
    AuthStatus(pb::AuthStatusRequest),
    #[prost(message, tag = "1100")]
    AuthUserAdd(pb::AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    AuthUserDelete(pb::AuthUserDeleteRequest),
    #[prost(message, tag = "1102")]
    AuthUserGet(pb::AuthUserGetRequest),
    #[prost(message, tag = "1103")]
    AuthUserChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    AuthUserGrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    AuthUserRevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1106")]
    AuthUserList(pb::AuthUserListRequest),
    #[prost(message, tag = "1107")]
    AuthRoleList(pb::AuthRoleListRequest),
    #[prost(message, tag = "1200")]
    AuthRoleAdd(pb::AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    AuthRoleDelete(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = "1202")]
    AuthRoleGet(pb::AuthRoleGetRequest),
    #[prost(message, tag = "1203")]
    AuthRoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    AuthRoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
    #[prost(message, tag = "1300")]
    ClusterVersionSet(membershippb::ClusterVersionSetRequest),
    #[prost(message, tag = "1301")]
    ClusterMemberAttrSet(membershippb::ClusterMemberAttrSetRequest),
    #[prost(message, tag = "1302")]
    DowngradeInfoSet(membershippb::DowngradeInfoSetRequest),
}

impl Command {
    /// A command that changes nothing, and that no alarm or permission rejects: it lists the alarms. An empty entry
    /// would not do, because an etcd leader renews all leases when it applies one.
    pub fn no_op() -> Command {
        Command::Alarm(pb::AlarmRequest::default())
    }
}

/// Generates the list of command names. In metrics, these names are the labels that etcd has for the same requests.
macro_rules! kinds {
    ($($name:ident)*) => {
        /// The name of each kind of command, indexed by [`Command::kind`].
        pub const KINDS: &[&str] = &[$(stringify!($name)),*];

        impl Command {
            /// The index of the command's name in [`KINDS`].
            pub fn kind(&self) -> usize {
                enum Kind {
                    $($name),*
                }
                match self {
                    $(Command::$name(_) => Kind::$name as usize,)*
                }
            }
        }
    };
}

kinds! {
    Range Put DeleteRange Txn Compaction LeaseGrant LeaseRevoke Alarm LeaseCheckpoint AuthEnable AuthDisable
    Authenticate AuthStatus AuthUserAdd AuthUserDelete AuthUserGet AuthUserChangePassword AuthUserGrantRole
    AuthUserRevokeRole AuthUserList AuthRoleList AuthRoleAdd AuthRoleDelete AuthRoleGet
    AuthRoleGrantPermission AuthRoleRevokePermission ClusterVersionSet ClusterMemberAttrSet DowngradeInfoSet
}

/// Whether a field of InternalRaftRequest is a [`Command`].
fn is_command(field: u32) -> bool {
    matches!(field, 3..=11 | 1000 | 1011..=1013 | 1100..=1107 | 1200..=1204 | 1300..=1302)
}

/// A decoded entry.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    /// The request's id, by which the proposing member finds the client that waits. 0 if no client does.
    pub id: u64,
    /// The user who made the request, with the auth revision at which the user was authenticated.
    pub identity: Identity,
    /// The request itself. None for requests of the v2 API that have no effect any more.
    pub command: Option<Command>,
}

/// An entry that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadRequest {
    /// The bytes are not valid protobuf.
    #[error("it does not decode: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// No known request is set. Lists the fields that were found.
    #[error("it holds no request that this version knows; unknown fields: {0:?}")]
    Unknown(Vec<u32>),
}

/// Encodes an entry. Its fields are in ascending order, as in etcd.
pub fn encode(id: u64, identity: Identity, command: &Command) -> Bytes {
    let header = pb::RequestHeader { id, username: identity.user, auth_revision: identity.revision };
    let header_len = header.encoded_len();
    let len = command.encoded_len() + encoded_len_varint(header_len as u64) + header_len + 2;
    let mut buf = BytesMut::with_capacity(len);

    let precedes_header = matches!(
        command,
        Command::Range(_)
            | Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Compaction(_)
            | Command::LeaseGrant(_)
            | Command::LeaseRevoke(_)
            | Command::Alarm(_)
            | Command::LeaseCheckpoint(_)
    );
    if precedes_header {
        command.encode(&mut buf);
    }
    encode_key(FIELD_HEADER, WireType::LengthDelimited, &mut buf);
    encode_varint(header_len as u64, &mut buf);
    header.encode_raw(&mut buf);
    if !precedes_header {
        command.encode(&mut buf);
    }
    buf.freeze()
}

/// Decodes an entry. Keys and values share its bytes. Logs written by etcd before 3.5 can also hold bare requests of
/// the v2 API.
pub fn decode(data: Bytes) -> Result<Request, BadRequest> {
    match decode_internal(data.clone()) {
        Err(BadRequest::Malformed(error)) => v2::decode(&data).ok_or(BadRequest::Malformed(error)),
        decoded => decoded,
    }
}

fn decode_internal(mut data: Bytes) -> Result<Request, BadRequest> {
    let mut own_id = 0;
    let mut header = pb::RequestHeader::default();
    let mut command = None;
    let mut wrapped = None;
    let mut unknown = Vec::new();

    while !data.is_empty() {
        let (field, wire_type) = decode_key(&mut data)?;
        let context = DecodeContext::default();
        match field {
            FIELD_ID => prost::encoding::uint64::merge(wire_type, &mut own_id, &mut data, context)?,
            FIELD_V2 if wire_type == WireType::LengthDelimited => {
                let mut bytes = Bytes::new();
                prost::encoding::bytes::merge(wire_type, &mut bytes, &mut data, context)?;
                wrapped = Some(bytes);
            }
            FIELD_HEADER => prost::encoding::message::merge(wire_type, &mut header, &mut data, context)?,
            field if is_command(field) => Command::merge(&mut command, field, wire_type, &mut data, context)?,
            field => {
                prost::encoding::skip_field(wire_type, field, &mut data, context)?;
                unknown.push(field);
            }
        }
    }

    let id = if own_id != 0 { own_id } else { header.id };
    let identity = Identity { user: header.username, revision: header.auth_revision };
    match command {
        Some(_) => Ok(Request { id, identity, command }),
        None => match wrapped.and_then(|bytes| v2::decode(&bytes)) {
            Some(request) => Ok(request),
            None => Err(BadRequest::Unknown(unknown)),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// I1: the payload of an entry is an InternalRaftRequest.
    #[test]
    fn an_entry_is_an_internal_raft_request() {
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), lease: 7, ..Default::default() };
        let identity = Identity { user: "u".into(), revision: 3 };
        let bytes = encode(9, identity.clone(), &Command::Put(put.clone()));
        let whole = pb::InternalRaftRequest {
            put: Some(put.clone()),
            header: Some(pb::RequestHeader { id: 9, username: "u".into(), auth_revision: 3 }),
            ..Default::default()
        };
        assert_eq!(bytes, whole.encode_to_vec());
        assert_eq!(decode(bytes), Ok(Request { id: 9, identity, command: Some(Command::Put(put)) }));
        let version = membershippb::ClusterVersionSetRequest { ver: "3.7.0".into() };
        let whole = pb::InternalRaftRequest {
            cluster_version_set: Some(version.clone()),
            header: Some(pb::RequestHeader { id: 9, ..Default::default() }),
            ..Default::default()
        };
        assert_eq!(
            encode(9, Identity::default(), &Command::ClusterVersionSet(version)),
            whole.encode_to_vec()
        );
    }

    #[test]
    fn the_id_field_is_preferred_to_the_header() {
        let both = pb::InternalRaftRequest {
            id: 4,
            header: Some(pb::RequestHeader { id: 9, ..Default::default() }),
            auth_status: Some(pb::AuthStatusRequest {}),
            ..Default::default()
        };
        assert_eq!(decode(both.encode_to_vec().into()).unwrap().id, 4);
    }

    #[test]
    fn errors_list_unknown_fields() {
        let unknown = pb::InternalRaftRequest {
            downgrade_version_test: Some(Default::default()),
            ..Default::default()
        };
        assert_eq!(decode(unknown.encode_to_vec().into()), Err(BadRequest::Unknown(vec![9900])));
        assert!(matches!(decode(Bytes::from_static(&[0x22, 0x7f])), Err(BadRequest::Malformed(_))));
        assert_eq!(decode(Bytes::from_static(&[0x08, 0x01])), Err(BadRequest::Unknown(vec![])));
    }

    #[test]
    fn entries_of_many_lengths_decode_to_their_commands() {
        let put =
            |len| Command::Put(pb::PutRequest { value: vec![len as u8; len].into(), ..Default::default() });
        let entries: Vec<_> = (0..2000).map(|len| encode(1, Identity::default(), &put(len))).collect();
        for (len, entry) in entries.into_iter().enumerate() {
            assert_eq!(decode(entry).unwrap().command, Some(put(len)));
        }
    }
}
