//! The JSON format: Go's encoding of etcd's messages, and of the structures that etcd's client wraps around some of
//! them.

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, ReflectMessage, Value};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Value as Json, json};
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::fields::{self, Value as Wire};

use super::{Answer, Health};
use crate::gojson::{self, encode, merge, omit_empty};

/// The descriptions of all messages.
pub(crate) static MESSAGES: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(trilith_proto::DESCRIPTORS).expect("the build has checked them"));

pub(super) fn render(answer: &Answer<'_>, hex: bool) -> String {
    let json = match answer {
        Answer::Get(answer) => return large_message("etcdserverpb.RangeResponse", *answer),
        Answer::Delete(answer) => return large_message("etcdserverpb.DeleteRangeResponse", *answer),
        Answer::Txn(answer) => return large_message("etcdserverpb.TxnResponse", *answer),
        Answer::Put(answer) => message("etcdserverpb.PutResponse", *answer),
        Answer::Alarm(answer) => message("etcdserverpb.AlarmResponse", *answer),
        Answer::Downgrade { answer, .. } => message("etcdserverpb.DowngradeResponse", *answer),
        Answer::AuthStatus(answer) => message("etcdserverpb.AuthStatusResponse", *answer),
        Answer::UserGet(_, answer) => message("etcdserverpb.AuthUserGetResponse", *answer),
        Answer::UserList(answer) => message("etcdserverpb.AuthUserListResponse", *answer),
        Answer::RoleGet(_, answer) => message("etcdserverpb.AuthRoleGetResponse", *answer),
        Answer::RoleList(answer) => message("etcdserverpb.AuthRoleListResponse", *answer),
        Answer::Watch(answer) => watch(answer),
        Answer::Grant(pb::LeaseGrantResponse { header, id, ttl, error }) => {
            merge(header_of(header), json!({"ID": id, "TTL": ttl, "Error": error}))
        }
        Answer::KeepAlive(pb::LeaseKeepAliveResponse { header, id, ttl }) => {
            merge(header_of(header), json!({"ID": id, "TTL": ttl}))
        }
        Answer::TimeToLive { answer, .. } => {
            let keys = slice(answer.keys.iter().map(gojson::bytes));
            let lease =
                json!({"id": answer.id, "ttl": answer.ttl, "granted-ttl": answer.granted_ttl, "keys": keys});
            merge(header_of(&answer.header), lease)
        }
        Answer::Leases(answer) => {
            let leases: Json = answer.leases.iter().map(|lease| json!({"id": lease.id})).collect();
            merge(header_of(&answer.header), json!({"leases": leases}))
        }
        Answer::MemberAdd(answer) => membership("etcdserverpb.MemberAddResponse", *answer, hex),
        Answer::MemberList(answer) => membership("etcdserverpb.MemberListResponse", *answer, hex),
        Answer::MemberRemove(_, answer) => membership("etcdserverpb.MemberRemoveResponse", *answer, hex),
        Answer::MemberUpdate(_, answer) => membership("etcdserverpb.MemberUpdateResponse", *answer, hex),
        Answer::MemberPromote(_, answer) => membership("etcdserverpb.MemberPromoteResponse", *answer, hex),
        Answer::Revoke(_, answer) => message("etcdserverpb.LeaseRevokeResponse", *answer),
        Answer::MoveLeader(_, _, answer) => message("etcdserverpb.MoveLeaderResponse", *answer),
        Answer::Done(_, header) => omit_empty(json!({"header": header_of(header)})),
        Answer::Health(endpoints) => endpoints.iter().map(health).collect(),
        Answer::Status(endpoints) => by_endpoint("Status", endpoints),
        Answer::HashKv(endpoints) => by_endpoint("HashKV", endpoints),
    };
    encode(&json) + "\n"
}

/// Converts a message that has this full name.
fn message(name: &str, message: &impl Message) -> Json {
    json!(Encoded(&MESSAGES.get_message_by_name(name).expect("a known message"), &message.encode_to_vec()))
}

/// Encodes a message as a line, without the tree of values, which would take many times its memory.
fn large_message(name: &str, message: &impl Message) -> String {
    let descriptor = MESSAGES.get_message_by_name(name).expect("a known message");
    encode(&Encoded(&descriptor, &message.encode_to_vec())) + "\n"
}

/// An encoded message. Go omits the same fields as protobuf's encoding does.
struct Encoded<'a>(&'a MessageDescriptor, &'a [u8]);

impl Serialize for Encoded<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let (fields, mut object) = (Vec::from_iter(fields::all(self.1)), out.serialize_map(None)?);
        for values in fields.chunk_by(|one, other| one.0 == other.0) {
            let field = self.0.get_field(values[0].0).expect("the message has this name");
            let kind = field.kind();
            let mut values = values.iter().map(|(_, value)| Field(&kind, *value));
            match field.is_list() {
                true => object.serialize_entry(field.name(), &Vec::from_iter(values))?,
                false => object.serialize_entry(field.name(), &values.next())?,
            }
        }
        object.end()
    }
}

/// One value of a field.
struct Field<'a>(&'a Kind, Wire<'a>);

impl Serialize for Field<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match (self.0, self.1) {
            // Go wraps a oneof in a field of its own.
            (Kind::Message(op), Wire::Bytes(encoded)) if op.name() == "ResponseOp" => {
                out.collect_map([("Response", (!encoded.is_empty()).then_some(Encoded(op, encoded)))])
            }
            (Kind::Message(descriptor), Wire::Bytes(encoded)) => Encoded(descriptor, encoded).serialize(out),
            (Kind::String, Wire::Bytes(text)) => out.serialize_str(&String::from_utf8_lossy(text)),
            (_, Wire::Bytes(value)) => gojson::bytes(value).serialize(out),
            (Kind::Bool, Wire::Number(number)) => out.serialize_bool(number != 0),
            (Kind::Uint64, Wire::Number(number)) => out.serialize_u64(number),
            (_, Wire::Number(number)) => out.serialize_i64(number as i64),
            (_, Wire::Other) => unreachable!("etcd's responses have no numbers of fixed width"),
        }
    }
}

fn header_of(header: &Option<pb::ResponseHeader>) -> Json {
    header.map_or(Json::Null, |header| message("etcdserverpb.ResponseHeader", &header))
}

/// A slice of Go, which is null without items.
fn slice(items: impl ExactSizeIterator<Item = Json>) -> Json {
    if items.len() == 0 { Json::Null } else { items.collect() }
}

/// etcd's client has its own structure for watch responses. Its fields have capitalized names and are never omitted.
fn watch(answer: &pb::WatchResponse) -> Json {
    json!({
        "Header": header_of(&Some(answer.header.unwrap_or_default())),
        "Events": slice(answer.events.iter().map(|event| message("mvccpb.Event", event))),
        "CompactRevision": answer.compact_revision,
        "Canceled": answer.canceled,
        "Created": answer.created,
        "CancelReason": answer.cancel_reason,
    })
}

/// Converts the answer to a `member` command. The JSON of all other answers ignores `--hex`.
fn membership(name: &str, answer: &impl Message, hex: bool) -> Json {
    let mut json = message(name, answer);
    for (name, value) in json.as_object_mut().filter(|_| hex).into_iter().flatten() {
        match value {
            Json::Array(members) => members.iter_mut().for_each(|member| hex_ids(member, &["ID"])),
            header if name == "header" => hex_ids(header, &["cluster_id", "member_id"]),
            member => hex_ids(member, &["ID"]),
        }
    }
    json
}

/// Replaces the ids with which an object begins by hexadecimal strings. Those are not omitted for 0.
fn hex_ids(object: &mut Json, names: &[&str]) {
    *object = merge(names.iter().map(|name| (*name, 0)).collect(), object.take());
    for name in names {
        object[name] = format!("{:x}", object[name].as_u64().unwrap_or(0)).into();
    }
}

/// The responses of several endpoints to one method.
fn by_endpoint(method: &str, answers: &[(String, impl Message)]) -> Json {
    let name = format!("etcdserverpb.{method}Response");
    answers
        .iter()
        .map(|(endpoint, answer)| json!({"Endpoint": endpoint, method: message(&name, answer)}))
        .collect()
}

fn health(health: &Health) -> Json {
    let always = json!({"endpoint": health.endpoint, "health": health.healthy(), "took": health.took});
    merge(always, omit_empty(json!({"error": health.error})))
}

/// Converts a message for the commands that etcd lacks. Unlike Go, it keeps zeros and empty lists.
pub(crate) fn message_to_json(message: &DynamicMessage) -> Json {
    let descriptor = message.descriptor();
    let fields = descriptor.fields().filter(|field| !field.supports_presence() || message.has_field(field));
    let members = fields.map(|field| (field.name().to_owned(), value_to_json(&message.get_field(&field))));
    members.filter(|(_, value)| *value != "").collect()
}

pub(crate) fn value_to_json(value: &Value) -> Json {
    match value {
        Value::Message(message) => message_to_json(message),
        Value::List(list) => list.iter().map(value_to_json).collect(),
        Value::Bytes(bytes) => gojson::bytes(bytes),
        Value::String(text) => text.as_str().into(),
        Value::Bool(flag) => (*flag).into(),
        Value::I32(number) | Value::EnumNumber(number) => (*number).into(),
        Value::I64(number) => (*number).into(),
        Value::U32(number) => (*number).into(),
        Value::U64(number) => (*number).into(),
        Value::F32(number) => (*number).into(),
        Value::F64(number) => (*number).into(),
        // No response has a map.
        Value::Map(_) => Json::Null,
    }
}
