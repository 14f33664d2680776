//! The simple format, the default: plain text for users and simple scripts.

use std::io::Write;

use trilith_proto::authpb::Permission;
use trilith_proto::authpb::permission::Type;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::response_op::Response;
use trilith_proto::mvccpb::KeyValue;
use trilith_proto::mvccpb::event::EventType;

use super::{Answer, table};
use crate::key_range::prefix_range;

/// `writeln!` for a `Vec`, which cannot fail.
macro_rules! line {
    ($out:expr, $($text:tt)*) => {
        let _ = writeln!($out, $($text)*);
    };
}

pub(super) fn render(answer: &Answer<'_>, hex: bool, value_only: bool) -> Vec<u8> {
    let mut writer = Writer { out: Vec::new(), hex, value_only };
    let out = &mut writer.out;
    match answer {
        Answer::Get(answer) => writer.get(answer),
        Answer::Put(answer) => writer.put(answer),
        Answer::Delete(answer) => writer.delete(answer),
        Answer::Txn(answer) => writer.txn(answer),
        Answer::Watch(answer) => writer.watch(answer),
        Answer::Grant(answer) => {
            line!(out, "lease {:016x} granted with TTL({}s)", answer.id, answer.ttl);
        }
        Answer::Revoke(id, _) => {
            line!(out, "lease {id:016x} revoked");
        }
        Answer::KeepAlive(answer) => {
            line!(out, "lease {:016x} keepalived with TTL({})", answer.id, answer.ttl);
        }
        Answer::TimeToLive { answer, keys } => time_to_live(out, answer, *keys),
        Answer::Leases(answer) => {
            line!(out, "found {} leases", answer.leases.len());
            for lease in &answer.leases {
                line!(out, "{:016x}", lease.id);
            }
        }
        Answer::Alarm(answer) => answer.alarms.iter().for_each(|found| alarm(out, found)),
        Answer::Downgrade { action, answer } => {
            line!(out, "Downgrade {action} success, cluster version {}", answer.version);
        }
        Answer::MemberList(answer) => rows(out, &table::member_list(answer).1),
        Answer::MemberAdd(answer) => {
            let member = answer.member.clone().unwrap_or_default();
            let how = if member.is_learner { " as learner " } else { " " };
            line!(out, "Member {:16x} added{how}to cluster {:16x}", member.id, cluster(&answer.header));
        }
        Answer::MemberRemove(id, answer) => {
            line!(out, "Member {id:16x} removed from cluster {:16x}", cluster(&answer.header));
        }
        Answer::MemberUpdate(id, answer) => {
            line!(out, "Member {id:16x} updated in cluster {:16x}", cluster(&answer.header));
        }
        Answer::MemberPromote(id, answer) => {
            line!(out, "Member {id:16x} promoted in cluster {:16x}", cluster(&answer.header));
        }
        Answer::MoveLeader(from, to, _) => {
            line!(out, "Leadership transferred from {from:x} to {to:x}");
        }
        Answer::Done(text, _) => {
            line!(out, "{text}");
        }
        Answer::AuthStatus(answer) => {
            line!(out, "Authentication Status: {}\nAuthRevision: {}", answer.enabled, answer.auth_revision);
        }
        Answer::UserGet(name, answer) => {
            let roles: String = answer.roles.iter().map(|role| format!(" {role}")).collect();
            line!(out, "User: {name}\nRoles:{roles}");
        }
        Answer::RoleGet(name, answer) => role(out, name, &answer.perm),
        Answer::UserList(pb::AuthUserListResponse { users: names, .. })
        | Answer::RoleList(pb::AuthRoleListResponse { roles: names, .. }) => {
            for name in names {
                line!(out, "{name}");
            }
        }
        Answer::Health(endpoints) => {
            for health in endpoints.iter().filter(|health| health.healthy()) {
                let (endpoint, took) = (&health.endpoint, &health.took);
                line!(out, "{endpoint} is healthy: successfully committed proposal: took = {took}");
            }
        }
        Answer::Status(endpoints) => rows(out, &table::status(endpoints).1),
        Answer::HashKv(endpoints) => rows(out, &table::hash_kv(endpoints).1),
    }
    writer.out
}

fn role(out: &mut Vec<u8>, name: &str, permissions: &[Permission]) {
    line!(out, "Role {name}");
    for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
        line!(out, "{title}");
        // Older servers list no permissions for root, which has all of them.
        if name == "root" && permissions.is_empty() {
            line!(out, "\t[, <open ended>");
        }

        let kinds = [kind as i32, Type::Readwrite as i32];
        for Permission { key, range_end, .. } in permissions.iter().filter(|it| kinds.contains(&it.perm_type))
        {
            out.push(b'\t');
            if range_end.is_empty() {
                out.extend_from_slice(key);
            } else {
                let end = if **range_end == [0] { b"<open ended>" } else { &range_end[..] };
                out.extend_from_slice(&[b"[", &key[..], b", ", end].concat());
                if **range_end != [0] {
                    out.push(b')');
                }
                if !key.is_empty() && prefix_range(key.clone()).1 == range_end {
                    out.extend_from_slice(&[b" (prefix ", &key[..], b")"].concat());
                }
            }
            out.push(b'\n');
        }
    }
}

/// Protobuf's compact text format, which omits fields that are zero.
fn alarm(out: &mut Vec<u8>, found: &pb::AlarmMember) {
    let member = (found.member_id != 0).then(|| format!("memberID:{}", found.member_id));
    let kind = (found.alarm != 0).then(|| format!("alarm:{}", alarm_type(found.alarm)));
    line!(out, "{}", member.into_iter().chain(kind).collect::<Vec<_>>().join(" "));
}

fn cluster(header: &Option<pb::ResponseHeader>) -> u64 {
    header.unwrap_or_default().cluster_id
}

fn rows(out: &mut Vec<u8>, rows: &[Vec<String>]) {
    for row in rows {
        line!(out, "{}", row.join(", "));
    }
}

fn time_to_live(out: &mut Vec<u8>, answer: &pb::LeaseTimeToLiveResponse, keys: bool) {
    let (id, granted, left) = (answer.id, answer.granted_ttl, answer.ttl);
    if granted == 0 && left == -1 {
        line!(out, "lease {id:016x} already expired");
        return;
    }
    let _ = write!(out, "lease {id:016x} granted with TTL({granted}s), remaining({left}s)");
    if keys {
        out.extend_from_slice(b", attached keys([");
        out.extend_from_slice(&answer.keys.join(&b' '));
        out.extend_from_slice(b"])");
    }
    out.push(b'\n');
}

struct Writer {
    out: Vec<u8>,
    hex: bool,
    value_only: bool,
}

impl Writer {
    fn pair(&mut self, kv: &KeyValue) {
        if !self.value_only {
            self.bytes(&kv.key);
        }
        self.bytes(&kv.value);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        if self.hex {
            for byte in bytes {
                let _ = write!(self.out, "\\x{byte:02x}");
            }
        } else {
            self.out.extend_from_slice(bytes);
        }
        self.out.push(b'\n');
    }

    fn get(&mut self, answer: &pb::RangeResponse) {
        answer.kvs.iter().for_each(|kv| self.pair(kv));
    }

    fn put(&mut self, answer: &pb::PutResponse) {
        self.out.extend_from_slice(b"OK\n");
        answer.prev_kv.iter().for_each(|kv| self.pair(kv));
    }

    fn delete(&mut self, answer: &pb::DeleteRangeResponse) {
        line!(self.out, "{}", answer.deleted);
        answer.prev_kvs.iter().for_each(|kv| self.pair(kv));
    }

    fn txn(&mut self, answer: &pb::TxnResponse) {
        self.out.extend_from_slice(if answer.succeeded { b"SUCCESS\n" } else { b"FAILURE\n" });
        for inner in &answer.responses {
            self.out.push(b'\n');
            match &inner.response {
                Some(Response::ResponseRange(answer)) => self.get(answer),
                Some(Response::ResponsePut(answer)) => self.put(answer),
                Some(Response::ResponseDeleteRange(answer)) => self.delete(answer),
                Some(Response::ResponseTxn(answer)) => self.txn(answer),
                None => self.out.extend_from_slice(b"unexpected response\n"),
            }
        }
    }

    fn watch(&mut self, answer: &pb::WatchResponse) {
        for event in &answer.events {
            line!(self.out, "{}", event_type(event.r#type));
            event.prev_kv.iter().chain(&event.kv).for_each(|kv| self.pair(kv));
        }
    }
}

/// The name of an alarm type, or its number if it is unknown.
pub(super) fn alarm_type(number: i32) -> String {
    match pb::AlarmType::try_from(number) {
        Ok(known) => known.as_str_name().to_owned(),
        Err(_) => number.to_string(),
    }
}

/// The name of an event type, or its number if it is unknown.
pub(crate) fn event_type(number: i32) -> String {
    match EventType::try_from(number) {
        Ok(known) => known.as_str_name().to_owned(),
        Err(_) => number.to_string(),
    }
}
