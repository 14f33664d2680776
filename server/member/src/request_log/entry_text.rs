//! Formats log entries for log lines as etcd does, without values and passwords.

use trilith_rpc::text_format::{Fields, delete_range, put, txn};
use trilith_state::apply::command::{self, Command, KINDS};

/// Formats an entry of the log. Commands that are never slow appear without their fields.
pub(crate) fn entry(request: &command::Request) -> String {
    let identity = &request.identity;
    let header = Fields::default()
        .field("ID", request.id)
        .bytes("username", identity.user.as_bytes())
        .int("auth_revision", identity.revision as i64)
        .trimmed();

    let command = match &request.command {
        Some(Command::Put(request)) => format!("put:<{}>", put(request)),
        Some(Command::Txn(request)) => format!("txn:<{}>", txn(request)),
        Some(Command::LeaseGrant(request)) => {
            format!("lease_grant:<ttl:{}-second id:{:016x}>", request.ttl, request.id)
        }
        Some(Command::LeaseRevoke(request)) => format!("lease_revoke:<id:{:016x}>", request.id),
        other => {
            let (name, fields) = match other {
                Some(Command::DeleteRange(request)) => ("delete_range", delete_range(request)),
                Some(Command::Compaction(request)) => {
                    let fields = Fields::default().int("revision", request.revision);
                    ("compaction", fields.flag("physical", request.physical).trimmed())
                }
                Some(command) => (KINDS[command.kind()], String::new()),
                None => return format!("header:{{{header}}}"),
            };
            return format!("header:{{{header}}} {name}:{{{fields}}}");
        }
    };
    format!("header:<{header}> {command}")
}

#[cfg(test)]
mod tests {
    use trilith_proto::etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    };
    use trilith_rpc::text_format::range;
    use trilith_state::auth::Identity;

    use super::*;

    fn entry_of(command: Command) -> String {
        entry(&command::Request { id: 7, identity: Identity::default(), command: Some(command) })
    }

    /// The expected texts are those that etcd 3.7.4 logs for the same requests.
    #[test]
    fn requests_are_formatted_as_in_etcd() {
        let range_of = |key: &'static [u8]| RangeRequest { key: key.into(), ..Default::default() };
        let limited = RangeRequest { range_end: "fop".into(), limit: 5, ..range_of(b"foo") };
        assert_eq!(range(&limited), r#"key:"foo" range_end:"fop" limit:5"#);
        assert_eq!(range(&range_of(b"a\x01\xff\xd0\xba")), r#"key:"a\x01\xffк""#);
        let put = PutRequest { key: r#"a"b"#.into(), value: "x".into(), ..Default::default() };
        assert_eq!(entry_of(Command::Put(put)), r#"header:<ID:7> put:<key:"a\"b" value_size:1 >"#);
        let delete = DeleteRangeRequest { key: "foo".into(), prev_kv: true, ..Default::default() };
        assert_eq!(
            entry_of(Command::DeleteRange(delete)),
            r#"header:{ID:7} delete_range:{key:"foo" prev_kv:true}"#
        );
        let compaction = CompactionRequest { revision: 2, physical: false };
        assert_eq!(entry_of(Command::Compaction(compaction)), "header:{ID:7} compaction:{revision:2}");
        let grant = LeaseGrantRequest { ttl: 100, id: 0x694da29dd1de470b };
        assert_eq!(
            entry_of(Command::LeaseGrant(grant)),
            "header:<ID:7> lease_grant:<ttl:100-second id:694da29dd1de470b>"
        );
    }
}
