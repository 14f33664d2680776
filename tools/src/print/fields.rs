//! The fields format: a `"Name" : value` pair on each line.

use std::fmt::{Display, Write};

use trilith_gocompat::quote;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::response_op::Response;
use trilith_proto::mvccpb::KeyValue;

use super::Answer;
use super::simple::{alarm_type, event_type};

pub(super) fn render(answer: &Answer<'_>, hex: bool) -> Option<String> {
    let mut writer = Writer { out: String::new(), hex };
    match answer {
        Answer::Get(answer) => writer.get(answer),
        Answer::Put(answer) => writer.put(answer),
        Answer::Delete(answer) => writer.delete(answer),
        Answer::Txn(answer) => writer.txn(answer),
        Answer::Watch(answer) => writer.watch(answer),
        Answer::Grant(answer) => {
            writer.header(&answer.header);
            writer.lease("ID", answer.id);
            writer.field("TTL", answer.ttl);
        }
        Answer::Revoke(_, answer) => writer.header(&answer.header),
        Answer::KeepAlive(answer) => {
            writer.header(&answer.header);
            writer.lease("ID", answer.id);
            writer.field("TTL", answer.ttl);
        }
        Answer::TimeToLive { answer, .. } => {
            writer.header(&answer.header);
            writer.lease("ID", answer.id);
            writer.field("TTL", answer.ttl);
            writer.field("GrantedTTL", answer.granted_ttl);
            answer.keys.iter().for_each(|key| writer.field("Key", quote(key)));
        }
        Answer::Leases(answer) => {
            writer.header(&answer.header);
            answer.leases.iter().for_each(|lease| writer.lease("ID", lease.id));
        }
        Answer::Alarm(answer) => writer.alarms(answer),
        Answer::Done(_, header) => writer.header(header),
        Answer::RoleGet(_, answer) => writer.role(answer),
        Answer::RoleList(answer) => {
            writer.header(&answer.header);
            let names: String =
                answer.roles.iter().map(|role| format!(" {}", quote(role.as_bytes()))).collect();
            let _ = writeln!(writer.out, "\"Roles\" :{names}");
        }
        Answer::MemberList(answer) => {
            writer.header(&answer.header);
            answer.members.iter().for_each(|member| writer.member(member));
        }
        // etcd's tool does not support this format for these.
        Answer::Downgrade { .. }
        | Answer::AuthStatus(_)
        | Answer::UserGet(..)
        | Answer::UserList(_)
        | Answer::MemberAdd(_)
        | Answer::MemberRemove(..)
        | Answer::MemberUpdate(..)
        | Answer::MemberPromote(..)
        | Answer::MoveLeader(..) => return None,
        Answer::Health(endpoints) => {
            for health in *endpoints {
                writer.field("Endpoint", quote(health.endpoint.as_bytes()));
                writer.field("Health", health.healthy());
                writer.field("Took", &health.took);
                writer.field("Error", &health.error);
                writer.out.push('\n');
            }
        }
        Answer::Status(endpoints) => {
            endpoints.iter().for_each(|(endpoint, answer)| writer.status(endpoint, answer))
        }
        Answer::HashKv(endpoints) => {
            endpoints.iter().for_each(|(endpoint, answer)| writer.hash(endpoint, answer))
        }
    }
    Some(writer.out)
}

struct Writer {
    out: String,
    hex: bool,
}

impl Writer {
    fn field(&mut self, name: &str, value: impl Display) {
        let _ = writeln!(self.out, "\"{name}\" : {value}");
    }

    /// An id of a member or a cluster.
    fn id(&mut self, name: &str, id: u64) {
        if self.hex { self.field(name, format_args!("{id:x}")) } else { self.field(name, id) }
    }

    fn lease(&mut self, name: &str, id: i64) {
        if self.hex { self.field(name, format_args!("{id:016x}")) } else { self.field(name, id) }
    }

    fn header(&mut self, header: &Option<pb::ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    fn pair(&mut self, prefix: &str, kv: &KeyValue) {
        self.field(&format!("{prefix}Key"), quote(&kv.key));
        self.field(&format!("{prefix}CreateRevision"), kv.create_revision);
        self.field(&format!("{prefix}ModRevision"), kv.mod_revision);
        self.field(&format!("{prefix}Version"), kv.version);
        self.field(&format!("{prefix}Value"), quote(&kv.value));
        self.lease(&format!("{prefix}Lease"), kv.lease);
    }

    fn get(&mut self, answer: &pb::RangeResponse) {
        self.header(&answer.header);
        answer.kvs.iter().for_each(|kv| self.pair("", kv));
        self.field("More", answer.more);
        self.field("Count", answer.count);
    }

    fn put(&mut self, answer: &pb::PutResponse) {
        self.header(&answer.header);
        answer.prev_kv.iter().for_each(|kv| self.pair("Prev", kv));
    }

    fn delete(&mut self, answer: &pb::DeleteRangeResponse) {
        self.header(&answer.header);
        self.field("Deleted", answer.deleted);
        answer.prev_kvs.iter().for_each(|kv| self.pair("Prev", kv));
    }

    fn txn(&mut self, answer: &pb::TxnResponse) {
        self.header(&answer.header);
        self.field("Succeeded", answer.succeeded);
        for inner in &answer.responses {
            match &inner.response {
                Some(Response::ResponseRange(answer)) => self.get(answer),
                Some(Response::ResponsePut(answer)) => self.put(answer),
                Some(Response::ResponseDeleteRange(answer)) => self.delete(answer),
                Some(Response::ResponseTxn(answer)) => self.txn(answer),
                None => self.field("Unknown", "\"<nil>\""),
            }
        }
    }

    fn watch(&mut self, answer: &pb::WatchResponse) {
        self.header(&answer.header);
        for event in &answer.events {
            self.field("Type", event_type(event.r#type));
            event.prev_kv.iter().for_each(|kv| self.pair("Prev", kv));
            event.kv.iter().for_each(|kv| self.pair("", kv));
        }
    }

    fn alarms(&mut self, answer: &pb::AlarmResponse) {
        self.header(&answer.header);
        for found in &answer.alarms {
            self.id("MemberID", found.member_id);
            self.field("AlarmType", alarm_type(found.alarm));
            self.out.push('\n');
        }
    }

    fn role(&mut self, answer: &pb::AuthRoleGetResponse) {
        self.header(&answer.header);
        for permission in &answer.perm {
            // etcd's tool prints two spaces here.
            self.field("PermType", format_args!(" {}", permission.perm_type().as_str_name()));
            self.field("Key", quote(&permission.key));
            self.field("RangeEnd", quote(&permission.range_end));
        }
    }

    fn hash(&mut self, endpoint: &str, answer: &pb::HashKvResponse) {
        self.header(&answer.header);
        self.field("Endpoint", quote(endpoint.as_bytes()));
        self.field("Hash", answer.hash);
        self.field("HashRevision", answer.hash_revision);
        self.out.push('\n');
    }

    fn member(&mut self, member: &pb::Member) {
        self.id("ID", member.id);
        self.field("Name", quote(member.name.as_bytes()));
        member.peer_ur_ls.iter().for_each(|url| self.field("PeerURL", quote(url.as_bytes())));
        member.client_ur_ls.iter().for_each(|url| self.field("ClientURL", quote(url.as_bytes())));
        self.field("IsLearner", member.is_learner);
        self.out.push('\n');
    }

    fn status(&mut self, endpoint: &str, answer: &pb::StatusResponse) {
        let downgrade = answer.downgrade_info.clone().unwrap_or_default();
        self.header(&answer.header);
        self.field("Version", quote(answer.version.as_bytes()));
        self.field("StorageVersion", quote(answer.storage_version.as_bytes()));
        self.field("DBSize", answer.db_size);
        self.field("DBSizeInUse", answer.db_size_in_use);
        self.field("DBSizeQuota", answer.db_size_quota);
        self.field("Leader", answer.leader);
        self.field("IsLearner", answer.is_learner);
        self.field("RaftIndex", answer.raft_index);
        self.field("RaftAppliedIndex", answer.raft_applied_index);
        self.field("Errors", format_args!("[{}]", answer.errors.join(" ")));
        self.field("Endpoint", quote(endpoint.as_bytes()));
        self.field("DowngradeTargetVersion", quote(downgrade.target_version.as_bytes()));
        self.field("DowngradeEnabled", downgrade.enabled);
        self.out.push('\n');
    }
}
