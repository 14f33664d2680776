//! The JSON format: Go's encoding of etcd's messages, and of the structures that etcd's client wraps around some of
//! them.

use std::fmt::Write;
use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::fields::{self, Value};

use super::{Answer, Health};
use crate::gojson::{Object, array, bytes, object, string};

/// The descriptions of all messages.
pub(crate) static MESSAGES: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(trilith_proto::DESCRIPTORS).expect("the build has checked them"));

pub(super) fn render(answer: &Answer<'_>, hex: bool) -> String {
    let mut text = String::new();
    let out = &mut text;
    match answer {
        Answer::Get(answer) => message(out, "etcdserverpb.RangeResponse", *answer),
        Answer::Put(answer) => message(out, "etcdserverpb.PutResponse", *answer),
        Answer::Delete(answer) => message(out, "etcdserverpb.DeleteRangeResponse", *answer),
        Answer::Txn(answer) => message(out, "etcdserverpb.TxnResponse", *answer),
        Answer::Alarm(answer) => message(out, "etcdserverpb.AlarmResponse", *answer),
        Answer::Downgrade { answer, .. } => message(out, "etcdserverpb.DowngradeResponse", *answer),
        Answer::AuthStatus(answer) => message(out, "etcdserverpb.AuthStatusResponse", *answer),
        Answer::UserGet(_, answer) => message(out, "etcdserverpb.AuthUserGetResponse", *answer),
        Answer::UserList(answer) => message(out, "etcdserverpb.AuthUserListResponse", *answer),
        Answer::RoleGet(_, answer) => message(out, "etcdserverpb.AuthRoleGetResponse", *answer),
        Answer::RoleList(answer) => message(out, "etcdserverpb.AuthRoleListResponse", *answer),
        Answer::Watch(answer) => watch(out, answer),
        Answer::Grant(answer) => object(out, |o| {
            header_fields(o, &answer.header);
            o.plain("ID", answer.id);
            o.plain("TTL", answer.ttl);
            o.text("Error", &answer.error);
        }),
        Answer::Revoke(_, answer) => object(out, |o| header_set(o, &answer.header)),
        Answer::KeepAlive(answer) => object(out, |o| {
            header_fields(o, &answer.header);
            o.plain("ID", answer.id);
            o.plain("TTL", answer.ttl);
        }),
        Answer::TimeToLive { answer, .. } => time_to_live(out, answer),
        Answer::Leases(answer) => object(out, |o| {
            header_fields(o, &answer.header);
            array(o.name("leases"), &answer.leases, |out, lease| object(out, |o| o.plain("id", lease.id)));
        }),
        Answer::MemberAdd(answer) => {
            membership(out, &answer.header, answer.member.as_ref(), &answer.members, hex)
        }
        Answer::MemberList(pb::MemberListResponse { header, members })
        | Answer::MemberRemove(_, pb::MemberRemoveResponse { header, members })
        | Answer::MemberUpdate(_, pb::MemberUpdateResponse { header, members })
        | Answer::MemberPromote(_, pb::MemberPromoteResponse { header, members }) => {
            membership(out, header, None, members, hex)
        }
        Answer::MoveLeader(_, _, answer) => object(out, |o| header_set(o, &answer.header)),
        Answer::Done(_, header) => object(out, |o| header_set(o, header)),
        Answer::Health(endpoints) => array(out, *endpoints, health),
        Answer::Status(endpoints) => array(out, *endpoints, |out, (endpoint, answer)| {
            object(out, |o| {
                o.text("Endpoint", endpoint);
                message(o.name("Status"), "etcdserverpb.StatusResponse", answer);
            });
        }),
        Answer::HashKv(endpoints) => array(out, *endpoints, |out, (endpoint, answer)| {
            object(out, |o| {
                o.text("Endpoint", endpoint);
                message(o.name("HashKV"), "etcdserverpb.HashKVResponse", answer);
            });
        }),
    }
    text.push('\n');
    text
}

/// Writes a message that has this full name. Go omits the same fields as protobuf's encoding does.
fn message(out: &mut String, name: &str, message: &impl Message) {
    let descriptor = MESSAGES.get_message_by_name(name).expect("a known message");
    encoded_message(out, &descriptor, &message.encode_to_vec());
}

fn encoded_message(out: &mut String, descriptor: &MessageDescriptor, encoded: &[u8]) {
    let fields = Vec::from_iter(fields::all(encoded));
    object(out, |o| {
        for values in fields.chunk_by(|one, other| one.0 == other.0) {
            let field = descriptor.get_field(values[0].0).expect("the message has this name");
            let (out, kind) = (o.name(field.name()), field.kind());
            match field.is_list() {
                true => array(out, values, |out, (_, each)| value(out, &kind, *each)),
                false => value(out, &kind, values[0].1),
            }
        }
    });
}

fn value(out: &mut String, kind: &Kind, value: Value<'_>) {
    match (kind, value) {
        // Go wraps a oneof in a field of its own.
        (Kind::Message(op), Value::Bytes(encoded)) if op.name() == "ResponseOp" => {
            object(out, |o| match encoded {
                [] => o.plain("Response", "null"),
                _ => encoded_message(o.name("Response"), op, encoded),
            })
        }
        (Kind::Message(descriptor), Value::Bytes(encoded)) => encoded_message(out, descriptor, encoded),
        (Kind::String, Value::Bytes(text)) => string(out, &String::from_utf8_lossy(text)),
        (_, Value::Bytes(value)) => bytes(out, value),
        (Kind::Bool, Value::Number(number)) => _ = write!(out, "{}", number != 0),
        (Kind::Uint64, Value::Number(number)) => _ = write!(out, "{number}"),
        (_, Value::Number(number)) => _ = write!(out, "{}", number as i64),
        (_, Value::Other) => unreachable!("etcd's responses have no numbers of fixed width"),
    }
}

fn header_set(o: &mut Object<'_>, header: &Option<pb::ResponseHeader>) {
    if header.is_some() {
        object(o.name("header"), |o| header_fields(o, header));
    }
}

fn header_fields(o: &mut Object<'_>, header: &Option<pb::ResponseHeader>) {
    if let Some(header) = header {
        o.plain_set("cluster_id", header.cluster_id);
        o.plain_set("member_id", header.member_id);
        o.plain_set("revision", header.revision);
        o.plain_set("raft_term", header.raft_term);
    }
}

/// etcd's client has its own structure for watch responses. Its fields have capitalized names and are never omitted.
fn watch(out: &mut String, answer: &pb::WatchResponse) {
    object(out, |o| {
        object(o.name("Header"), |o| header_fields(o, &answer.header));
        match answer.events.as_slice() {
            [] => o.plain("Events", "null"),
            events => array(o.name("Events"), events, |out, event| message(out, "mvccpb.Event", event)),
        }
        o.plain("CompactRevision", answer.compact_revision);
        o.plain("Canceled", answer.canceled);
        o.plain("Created", answer.created);
        o.text("CancelReason", &answer.cancel_reason);
    });
}

fn time_to_live(out: &mut String, answer: &pb::LeaseTimeToLiveResponse) {
    object(out, |o| {
        header_fields(o, &answer.header);
        o.plain("id", answer.id);
        o.plain("ttl", answer.ttl);
        o.plain("granted-ttl", answer.granted_ttl);
        let keys = o.name("keys");
        match answer.keys.as_slice() {
            [] => keys.push_str("null"),
            all => array(keys, all, |out, key| bytes(out, key)),
        }
    });
}

fn member(out: &mut String, member: &pb::Member, hex: bool) {
    object(out, |o| {
        if hex {
            o.text("ID", &format!("{:x}", member.id));
        } else {
            o.plain_set("ID", member.id);
        }
        o.text_set("name", &member.name);
        o.texts_set("peerURLs", &member.peer_ur_ls);
        o.texts_set("clientURLs", &member.client_ur_ls);
        o.plain_set("isLearner", member.is_learner);
    });
}

/// Writes the answer to a `member` command. The JSON of all other answers ignores `--hex`.
fn membership(
    out: &mut String,
    header: &Option<pb::ResponseHeader>,
    added: Option<&pb::Member>,
    members: &[pb::Member],
    hex: bool,
) {
    object(out, |o| {
        match header {
            Some(header) if hex => object(o.name("header"), |o| {
                o.text("cluster_id", &format!("{:x}", header.cluster_id));
                o.text("member_id", &format!("{:x}", header.member_id));
                o.plain_set("revision", header.revision);
                o.plain_set("raft_term", header.raft_term);
            }),
            _ => header_set(o, header),
        }
        if let Some(added) = added {
            member(o.name("member"), added, hex);
        }
        if !members.is_empty() {
            array(o.name("members"), members, |out, each| member(out, each, hex));
        }
    });
}

fn health(out: &mut String, health: &Health) {
    object(out, |o| {
        o.text("endpoint", &health.endpoint);
        o.plain("health", health.healthy());
        o.text("took", &health.took);
        o.text_set("error", &health.error);
    });
}
