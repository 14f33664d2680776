//! Formats requests for log lines as etcd does, without values and passwords.
//!
//! The format is protobuf's text format on one line. etcd formats puts and compared values with an older library,
//! which puts a space after each field.

use std::fmt::Write as _;

use trilith_gocompat::quote_protobuf;
use trilith_proto::etcdserverpb::compare::TargetUnion;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// The fields of a message, each followed by a space. Fields with their default value are omitted.
#[derive(Debug, Default)]
pub struct Fields(String);

impl Fields {
    /// Adds a field, whatever its value.
    pub fn field(mut self, name: &str, value: impl std::fmt::Display) -> Fields {
        // Writing to a string never fails.
        let _ = write!(self.0, "{name}:{value} ");
        self
    }

    /// Adds a quoted field.
    pub fn bytes(self, name: &str, value: &[u8]) -> Fields {
        if value.is_empty() { self } else { self.field(name, quote_protobuf(value)) }
    }

    /// Adds a numeric field.
    pub fn int(self, name: &str, value: i64) -> Fields {
        if value == 0 { self } else { self.field(name, value) }
    }

    /// Adds a boolean field.
    pub fn flag(self, name: &str, value: bool) -> Fields {
        if value { self.field(name, value) } else { self }
    }

    /// Adds an enum field. `variant` is the name of its value.
    fn variant(self, name: &str, value: i32, variant: &str) -> Fields {
        if value == 0 { self } else { self.field(name, variant) }
    }

    /// The fields without the last space.
    pub fn trimmed(self) -> String {
        self.0.trim_end().to_owned()
    }
}

/// Formats a range with all its options.
pub fn range(request: &RangeRequest) -> String {
    Fields::default()
        .bytes("key", &request.key)
        .bytes("range_end", &request.range_end)
        .int("limit", request.limit)
        .int("revision", request.revision)
        .variant("sort_order", request.sort_order, request.sort_order().as_str_name())
        .variant("sort_target", request.sort_target, request.sort_target().as_str_name())
        .flag("serializable", request.serializable)
        .flag("keys_only", request.keys_only)
        .flag("count_only", request.count_only)
        .int("min_mod_revision", request.min_mod_revision)
        .int("max_mod_revision", request.max_mod_revision)
        .int("min_create_revision", request.min_create_revision)
        .int("max_create_revision", request.max_create_revision)
        .trimmed()
}

/// Formats a put, with the size of its value.
pub fn put(request: &PutRequest) -> String {
    let fields = Fields::default()
        .bytes("key", &request.key)
        .int("value_size", request.value.len() as i64)
        .int("lease", request.lease)
        .flag("prev_kv", request.prev_kv)
        .flag("ignore_value", request.ignore_value)
        .flag("ignore_lease", request.ignore_lease);
    fields.0
}

/// Formats a delete with all its options.
pub fn delete_range(request: &DeleteRangeRequest) -> String {
    Fields::default()
        .bytes("key", &request.key)
        .bytes("range_end", &request.range_end)
        .flag("prev_kv", request.prev_kv)
        .trimmed()
}

/// Formats the comparisons and both branches of a transaction.
pub fn txn(request: &TxnRequest) -> String {
    let compares: Vec<_> = request.compare.iter().map(compare).collect();
    let ops = |ops: &[RequestOp]| ops.iter().map(op).collect::<Vec<_>>().join(" ");
    let (success, failure) = (ops(&request.success), ops(&request.failure));
    format!("compare:<{}> success:<{success}> failure:<{failure}>", compares.join(" "))
}

fn compare(compare: &Compare) -> String {
    let fields = Fields::default()
        .variant("result", compare.result, compare.result().as_str_name())
        .variant("target", compare.target, compare.target().as_str_name())
        .bytes("key", &compare.key);
    let fields = match &compare.target_union {
        Some(TargetUnion::Value(value)) => {
            return fields.int("value_size", value.len() as i64).bytes("range_end", &compare.range_end).0;
        }
        Some(TargetUnion::Version(version)) => fields.field("version", version),
        Some(TargetUnion::CreateRevision(revision)) => fields.field("create_revision", revision),
        Some(TargetUnion::ModRevision(revision)) => fields.field("mod_revision", revision),
        Some(TargetUnion::Lease(lease)) => fields.field("lease", lease),
        None => fields,
    };
    fields.bytes("range_end", &compare.range_end).trimmed()
}

fn op(op: &RequestOp) -> String {
    match &op.request {
        Some(Op::RequestRange(request)) => format!("request_range:{{{}}}", range(request)),
        Some(Op::RequestPut(request)) => format!("request_put:<{}>", put(request)),
        Some(Op::RequestDeleteRange(request)) => {
            format!("request_delete_range:{{{}}}", delete_range(request))
        }
        Some(Op::RequestTxn(request)) => format!("request_txn:<{}>", txn(request)),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_are_formatted_as_in_etcd() {
        let compare = |result, target, target_union| Compare {
            result,
            target,
            key: "foo".into(),
            target_union: Some(target_union),
            ..Default::default()
        };
        let op = |request| RequestOp { request: Some(request) };
        let put = PutRequest { key: "foo".into(), value: "baz".into(), ..Default::default() };
        let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
        let foo = RangeRequest { key: "foo".into(), ..Default::default() };
        let delete = DeleteRangeRequest { key: "foo".into(), ..Default::default() };
        let request = TxnRequest {
            compare: vec![
                compare(1, 2, TargetUnion::ModRevision(0)),
                compare(0, 3, TargetUnion::Value("bar".into())),
                compare(3, 0, TargetUnion::Version(0)),
            ],
            success: vec![op(Op::RequestPut(put)), op(Op::RequestRange(all))],
            failure: vec![op(Op::RequestRange(foo)), op(Op::RequestDeleteRange(delete))],
        };
        let expected = [
            r#"compare:<result:GREATER target:MOD key:"foo" mod_revision:0"#,
            r#"target:VALUE key:"foo" value_size:3  result:NOT_EQUAL key:"foo" version:0>"#,
            r#"success:<request_put:<key:"foo" value_size:3 > request_range:{key:"a" range_end:"z"}>"#,
            r#"failure:<request_range:{key:"foo"} request_delete_range:{key:"foo"}>"#,
        ];
        assert_eq!(txn(&request), expected.join(" "));
    }
}
