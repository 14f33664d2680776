//! Tests the transcoder. The expected outputs and errors are those of etcd 3.7.4.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::watch_create_request::FilterType;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::*;
use trilith_proto::mvccpb::{Event, KeyValue, event::EventType};
use trilith_proto::trilithpb::{ActivityResponse, Rate};
use trilith_testkit::{Rng, fuzz, mutate};

use super::*;
use crate::schema::{self, Kind};

const HTTP_TABLE: &str = include_str!("../../../proto/reference/http.tsv");

/// Transcodes the first value of a body, as the gateway does.
fn request(path: &str, body: &[u8]) -> Result<Bytes, String> {
    let mut buffer = BytesMut::from(body);
    let read = next_value(&mut buffer, true)
        .and_then(|value| method(path).expect("a path of the gateway").request(&value.unwrap_or_default()));
    read.map_err(|invalid| invalid.to_string())
}

fn response(path: &str, message: &impl prost::Message) -> String {
    let index = method(path).expect("a path of the gateway").output;
    String::from_utf8(to_json(index, &message.encode_to_vec(), usize::MAX).unwrap()).unwrap()
}

/// Transcodes a message of schema type `index` that arrives in chunks.
fn to_json(index: usize, wire: &[u8], chunk_bytes: usize) -> Result<Vec<u8>, Invalid> {
    let mut json = Vec::new();
    let mut encoder = Encoder::begin(index, wire.len(), &mut json);
    let (mut used, mut arrived) = (0, 0_usize);
    loop {
        arrived = arrived.saturating_add(chunk_bytes).min(wire.len());
        let mut rest = &wire[used..arrived];
        if encoder.write(&mut rest, &mut json)? {
            return Ok(json);
        }
        assert!(arrived < wire.len() && rest.len() < 20, "the encoder is stuck at byte {used} of {wire:?}");
        used = arrived - rest.len();
    }
}

/// etcd's gateway routes: the path, the method, and whether it is an additional binding.
fn routes() -> impl Iterator<Item = (&'static str, &'static str, bool)> {
    HTTP_TABLE.lines().filter_map(|line| {
        let columns: Vec<&str> = line.split('\t').collect();
        let method = columns.get(3)?.strip_prefix("gateway to ")?;
        Some((columns[1], method, columns.contains(&"additional binding")))
    })
}

#[test]
fn every_route_of_etcd_leads_to_its_method() {
    for (path, name, _) in routes() {
        let found = method(path).unwrap_or_else(|| panic!("{path} is missing"));
        let (service, name) = name.rsplit_once('.').unwrap();
        assert_eq!(found.path, format!("/{service}/{name}"));
    }
    assert_eq!(routes().count(), 51);
    let of_etcd = schema::get().methods.keys().filter(|path| !path.starts_with("/v3/trilith/"));
    assert_eq!(of_etcd.count(), 51, "etcd has no other routes");
    assert!(method("/v3/kv/rangestream").is_none());
    let streams = |path| method(path).map(|method| (method.client_streams, method.server_streams));
    assert_eq!(streams("/v3/watch"), Some((true, true)));
    assert_eq!(streams("/v3/maintenance/snapshot"), Some((false, true)));
    assert_eq!(streams("/v3/kv/put"), Some((false, false)));
}

#[test]
fn a_request_may_be_written_in_many_ways() {
    let range = RangeRequest {
        key: "foo".into(),
        range_end: "fop".into(),
        limit: 100,
        sort_order: range_request::SortOrder::Descend.into(),
        serializable: true,
        ..Default::default()
    };
    for json in [
        r#"{"key":"Zm9v","range_end":"Zm9w","limit":"100","sort_order":"DESCEND","serializable":true}"#,
        r#"{"key":"Zm9v","rangeEnd":"Zm9w","limit":100,"sortOrder":2,"serializable":true}"#,
        r#" {"limit" : 1e2 , "serializable" : true , "range_end" : "Zm9w" , "sort_order" : 2 , "key" : "Zm9v"} "#,
        r#"{"key":"Zm9v\n","range_end":"\u005am9w","limit":"1.0E+2","sort_order":2.0,"serializable":true}{"#,
        r#"{"key":"Zm9v","range_end":"Zm9w","limit":10000e-2,"sort_order":"DESCEND","serializable":true,
            "revision":null,"keys_only":false,"min_mod_revision":0,"other":{"a":[1,{"b":null}],"c":"\ud83d\ude00"}}"#,
    ] {
        let message = request("/v3/kv/range", json.as_bytes()).expect(json);
        assert_eq!(RangeRequest::decode(message).as_ref(), Ok(&range), "{json}");
    }
    for empty in ["", " \n", "{}", "{ }", r#"{"key":""}"#, r#"{"sort_order":"NO SUCH ORDER"}"#] {
        assert_eq!(request("/v3/kv/range", empty.as_bytes()), Ok(Bytes::new()), "{empty}");
    }
}

#[test]
fn bytes_come_in_either_alphabet_with_or_without_padding() {
    let key = |json: &str| -> Result<Vec<u8>, String> {
        let message = request("/v3/kv/put", format!(r#"{{"key":"{json}"}}"#).as_bytes())?;
        Ok(PutRequest::decode(message).expect("a message").key.to_vec())
    };
    for json in ["+/8=", "+/8", "-_8=", "-_8", "+/9", "+/\\r\\n8=\\n\\n"] {
        assert_eq!(key(json), Ok(vec![0xfb, 0xff]), "{json}");
    }
    for json in ["+/8==", "+_8=", "+/8=\\n", "+/8\\n", "A", "ä", "+/8=+/8=", " +/8"] {
        assert_eq!(
            key(json),
            Err(format!(r#"proto: (line 1:8): invalid value for bytes field key: "{json}""#))
        );
    }
}

#[test]
fn a_transaction_is_read() {
    let json = br#"{
        "compare": [{"result": "GREATER", "target": "CREATE", "key": "YQ==", "createRevision": "0"}],
        "success": [{"requestPut": {"key": "YQ==", "value": "Yg=="}}, {"request_txn": {}}],
        "failure": [{}, {"request_range": {"key": "YQ=="}}]
    }"#;
    let compare = Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Create.into(),
        key: "a".into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Default::default()
    };
    let op = |request| RequestOp { request };
    let put = PutRequest { key: "a".into(), value: "b".into(), ..Default::default() };
    let range = RangeRequest { key: "a".into(), ..Default::default() };
    let txn = TxnRequest {
        compare: vec![compare],
        success: vec![op(Some(Op::RequestPut(put))), op(Some(Op::RequestTxn(TxnRequest::default())))],
        failure: vec![op(None), op(Some(Op::RequestRange(range)))],
    };
    assert_eq!(request("/v3/kv/txn", json), Ok(txn.encode_to_vec().into()));
}

#[test]
fn lists_of_numbers_are_packed() {
    let json = br#"{"create_request":{"key":"YQ==","filters":["NODELETE","UNKNOWN",0,1]}}"#;
    let create = WatchCreateRequest {
        key: "a".into(),
        filters: vec![FilterType::Nodelete.into(), FilterType::Noput.into(), FilterType::Nodelete.into()],
        ..Default::default()
    };
    let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    assert_eq!(request("/v3/watch", json), Ok(watch.encode_to_vec().into()));
}

/// These errors come from Go's encoding/json.
#[test]
fn syntax_errors_match_etcd() {
    for (body, error) in [
        ("x", "invalid character 'x' looking for beginning of value"),
        ("'a'", r"invalid character '\'' looking for beginning of value"),
        ("\u{a0}", "invalid character 'Â' looking for beginning of value"),
        ("\u{1}", r"invalid character '\x01' looking for beginning of value"),
        ("[,]", "invalid character ',' looking for beginning of value"),
        ("{key:1}", "invalid character 'k' looking for beginning of object key string"),
        (r#"{"key":1,}"#, "invalid character '}' looking for beginning of object key string"),
        (r#"{"key" 1}"#, "invalid character '1' after object key"),
        (r#"{"key":1 "value"}"#, r#"invalid character '"' after object key:value pair"#),
        ("[1 2]", "invalid character '2' after array element"),
        ("\"\n\"", r"invalid character '\n' in string literal"),
        (r#""\x""#, "invalid character 'x' in string escape code"),
        (r#""\u12g""#, r"invalid character 'g' in \u hexadecimal character escape"),
        ("-a", "invalid character 'a' in numeric literal"),
        ("1.a", "invalid character 'a' after decimal point in numeric literal"),
        ("1ea", "invalid character 'a' in exponent of numeric literal"),
        ("[01]", "invalid character '1' after array element"),
        ("nil", "invalid character 'i' in literal null (expecting 'u')"),
        ("falsy", "invalid character 'y' in literal false (expecting 'e')"),
        ("tru", "unexpected EOF"),
        (r#"{"key":"#, "unexpected EOF"),
        ("\"", "unexpected EOF"),
    ] {
        assert_eq!(request("/v3/kv/put", body.as_bytes()), Err(error.to_owned()), "{body}");
    }
}

/// These errors come from protojson.
#[test]
fn schema_errors_match_etcd() {
    for (path, body, error) in [
        ("/v3/kv/put", "5", "syntax error (line 1:1): unexpected token 5"),
        ("/v3/kv/put", "null", "syntax error (line 1:1): unexpected token null"),
        ("/v3/kv/put", " []", "syntax error (line 1:1): unexpected token ["),
        ("/v3/kv/put", r#"{"key":5}"#, "(line 1:8): invalid value for bytes field key: 5"),
        ("/v3/kv/put", r#"{"key":{}}"#, "(line 1:8): invalid value for bytes field key: {"),
        ("/v3/kv/put", r#"{"lease":"x"}"#, r#"(line 1:10): invalid value for int64 field lease: "x""#),
        ("/v3/kv/put", r#"{"lease":1.5}"#, "(line 1:10): invalid value for int64 field lease: 1.5"),
        (
            "/v3/kv/put",
            r#"{"prev_kv":"true"}"#,
            r#"(line 1:12): invalid value for bool field prevKv: "true""#,
        ),
        ("/v3/kv/put", r#"{"key":"","key":""}"#, r#"(line 1:11): duplicate field "key""#),
        (
            "/v3/kv/range",
            r#"{"rangeEnd":null,"range_end":""}"#,
            r#"(line 1:18): duplicate field "range_end""#,
        ),
        (
            "/v3/kv/range",
            "{\"é\":1,\n \"é\":1, \"limit\":[]}",
            "(line 2:17): invalid value for int64 field limit: [",
        ),
        (
            "/v3/kv/range",
            r#"{"sort_order":true}"#,
            "(line 1:15): invalid value for enum field sortOrder: true",
        ),
        ("/v3/cluster/member/remove", r#"{"ID":-1}"#, "(line 1:7): invalid value for uint64 field ID: -1"),
        ("/v3/cluster/member/add", r#"{"peerURLs":""}"#, r#"syntax error (line 1:13): unexpected token """#),
        (
            "/v3/cluster/member/add",
            r#"{"peerURLs":[null]}"#,
            "(line 1:14): invalid value for string field peerURLs: null",
        ),
        ("/v3/kv/txn", r#"{"compare":[null]}"#, "syntax error (line 1:13): unexpected token null"),
        ("/v3/kv/txn", r#"{"compare":{}}"#, "syntax error (line 1:12): unexpected token {"),
        (
            "/v3/kv/put",
            r#"{"a":"\ud800abcdef"}"#,
            r#"syntax error (line 1:6): invalid escape code "abcdef" in string"#,
        ),
        (
            "/v3/kv/put",
            r#"{"a":"\ud800\n\"é"}"#,
            r#"syntax error (line 1:6): invalid escape code "\\n\\\"é" in string"#,
        ),
        ("/v3/kv/put", r#"{"a":"\ud800"}"#, "unexpected EOF"),
    ] {
        assert_eq!(request(path, body.as_bytes()), Err(format!("proto: {error}")), "{body}");
    }
    let twice = request("/v3/watch", br#"{"create_request":{},"cancelRequest":{}}"#).unwrap_err();
    let (position, text) = twice.split_once(", ").unwrap();
    assert_eq!(position, r#"proto: (line 1:22): error parsing "cancelRequest""#);
    assert_eq!(text, "oneof etcdserverpb.WatchRequest.request_union is already set");
    let error = Err("proto: syntax error (line 1:2): invalid UTF-8 in string".into());
    assert_eq!(request("/v3/kv/put", b"{\"\xff\":1}"), error);
}

#[test]
fn nesting_is_bounded() {
    let nested =
        |open: &str, close: &str, times| format!("{}{{}}{}", open.repeat(times), close.repeat(times));
    let txn =
        |times| request("/v3/kv/txn", nested(r#"{"success":[{"request_txn":"#, "}]}", times).as_bytes());
    assert!(TxnRequest::decode(txn(50).expect("100 messages")).is_ok());
    assert_eq!(txn(51), Err("proto: exceeded max recursion depth".into()));

    let unknown = |times| request("/v3/kv/put", nested(r#"{"a":"#, "}", times).as_bytes());
    assert_eq!(unknown(9_999), Ok(Bytes::new()));
    assert_eq!(unknown(10_000), Err("invalid character '{' exceeded max depth".into()));
}

#[test]
fn a_response_is_written_as_etcd_writes_it() {
    let header = ResponseHeader { cluster_id: u64::MAX, member_id: 1, revision: 4, raft_term: 2 };
    let kv = KeyValue {
        key: "foo".into(),
        create_revision: 2,
        mod_revision: 4,
        version: 3,
        value: Bytes::from_static(&[0xfb, 0xff]),
        lease: -1,
    };
    let kvs = vec![kv.clone(), KeyValue::default()];
    let range = RangeResponse { header: Some(header), kvs, more: true, count: 9 };
    let expected = concat!(
        r#"{"header":{"cluster_id":"18446744073709551615","member_id":"1","revision":"4","raft_term":"2"},"#,
        r#""kvs":[{"key":"Zm9v","create_revision":"2","mod_revision":"4","version":"3","value":"+/8=","lease":"-1"},"#,
        r#"{}],"more":true,"count":"9"}"#,
    );
    assert_eq!(response("/v3/kv/range", &range), expected);

    let kv = KeyValue { key: "a".into(), ..Default::default() };
    let watch = WatchResponse {
        header: Some(ResponseHeader::default()),
        cancel_reason: "\"\\\u{8}\u{c}\n\r\t\u{1}\u{1f}/<é😀".into(),
        events: vec![
            Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv: None },
            Event { r#type: 7, ..Default::default() },
        ],
        ..Default::default()
    };
    let expected = concat!(
        r#"{"header":{},"cancel_reason":"\"\\\b\f\n\r\t\u0001\u001f/<é😀","#,
        r#""events":[{"type":"DELETE","kv":{"key":"YQ=="}},{"type":7}]}"#,
    );
    assert_eq!(response("/v3/watch", &watch), expected);

    let hash = HashKvResponse { hash: u32::MAX, ..Default::default() };
    assert_eq!(response("/v3/maintenance/hashkv", &hash), r#"{"hash":4294967295}"#);
    assert_eq!(response("/v3/kv/put", &PutResponse::default()), "{}");
}

#[test]
fn rates_are_numbers() {
    let total = Rate { reads_per_second: 2.5, writes_per_second: f64::NAN, ..Default::default() };
    let activity = ActivityResponse { total: Some(total), ..Default::default() };
    let expected = r#"{"total":{"reads_per_second":2.5,"writes_per_second":"NaN"}}"#;
    assert_eq!(response("/v3/trilith/activity", &activity), expected);
}

#[test]
fn a_damaged_response_is_refused() {
    for wire in [&[0x0a][..], &[0x0a, 2, 0], &[0xff], &[0x10, 1], &[0x18, 1, 0x18, 1], &[0x20, 1, 0x18, 1]] {
        for chunk_bytes in [1, usize::MAX] {
            let found = to_json(method("/v3/kv/range").unwrap().output, wire, chunk_bytes);
            assert!(found.is_err(), "{wire:?}: {found:?}");
        }
    }
}

#[test]
fn the_size_of_chunks_does_not_change_a_response() {
    fuzz("json in chunks", 160, u64::MAX, |rng| {
        for index in 0..schema::get().messages.len() {
            let mut wire = random(index, 4, rng);
            if rng.one_in(4) {
                mutate(&mut wire, 2, rng);
            }
            let whole = to_json(index, &wire, usize::MAX);
            for chunk_bytes in [1, 2 + rng.below(30)] {
                assert_eq!(to_json(index, &wire, chunk_bytes), whole, "{wire:?} in chunks of {chunk_bytes}");
            }
        }
    });
}

#[test]
fn values_are_split_at_any_chunk_size() {
    let body = br#" {"a":"}\"","b":[1,{}]} 12 "x" null{}[] "#;
    for size in 1..body.len() {
        let (mut values, mut buffer, mut found) = (Values::default(), BytesMut::new(), Vec::new());
        for piece in body.chunks(size) {
            buffer.extend_from_slice(piece);
            while let Some(value) = values.next(&mut buffer, false).expect("values without a mistake") {
                found.push(value);
            }
        }
        assert_eq!(values.next(&mut buffer, true), Ok(None));
        assert_eq!(
            found,
            [&br#"{"a":"}\"","b":[1,{}]}"#[..], b"12", br#""x""#, b"null", b"{}", b"[]"],
            "{size}"
        );
    }
    assert_eq!(next_value(&mut BytesMut::from("12"), false), Ok(None), "more digits may follow");
    assert_eq!(next_value(&mut BytesMut::from("12"), true), Ok(Some("12".into())));
}

/// A random message of schema type `index`, encoded as protobuf-go would.
fn random(index: usize, depth: usize, rng: &mut Rng) -> Vec<u8> {
    let message = &schema::get().messages[index];
    let mut chosen: Vec<Option<usize>> = vec![None; message.oneofs.len()];
    let mut wire = Vec::new();
    for (position, field) in message.fields.iter().enumerate() {
        let is_taken = field.oneof.is_some_and(|oneof| chosen[oneof].is_some());
        let ends = depth == 0 && matches!(field.kind, Kind::Message(_));
        if is_taken || ends || rng.one_in(3) {
            continue;
        }
        if let Some(oneof) = field.oneof {
            chosen[oneof] = Some(position);
        }
        let count = if field.repeated { 1 + rng.below(3) } else { 1 };
        let numbers: Vec<u64> = (0..count).map(|_| random_number(field.kind, rng)).collect();
        match field.kind {
            Kind::String | Kind::Bytes | Kind::Message(_) => {
                for _ in 0..count {
                    let content = match field.kind {
                        Kind::Message(inner) => random(inner, depth - 1, rng),
                        Kind::Bytes => random_bytes(rng),
                        _ => random_text(rng).into_bytes(),
                    };
                    let is_default = content.is_empty() && !field.repeated && field.oneof.is_none();
                    if !is_default || matches!(field.kind, Kind::Message(_)) {
                        put(field.number, &content, &mut wire);
                    }
                }
            }
            Kind::Double => {
                let number =
                    rng.pick(&[0.1, -3.0, 1e300, 5e-324, f64::INFINITY, f64::NEG_INFINITY, f64::NAN]);
                prost::encoding::double::encode(field.number, &number, &mut wire);
            }
            _ if field.repeated => {
                let mut packed = Vec::new();
                numbers.iter().for_each(|number| encode_varint(*number, &mut packed));
                put(field.number, &packed, &mut wire);
            }
            _ if numbers[0] != 0 || field.oneof.is_some() => {
                encode_key(field.number, WireType::Varint, &mut wire);
                encode_varint(numbers[0], &mut wire);
            }
            _ => {}
        }
    }
    wire
}

fn put(field: u32, content: &[u8], wire: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, wire);
    encode_varint(content.len() as u64, wire);
    wire.extend_from_slice(content);
}

fn random_number(kind: Kind, rng: &mut Rng) -> u64 {
    let number = rng.number();
    match kind {
        Kind::Bool => number & 1,
        Kind::Uint32 => u64::from(number as u32),
        Kind::Enum(_) if rng.one_in(2) => number % 5,
        Kind::Int32 | Kind::Enum(_) => i64::from(number as i32) as u64,
        _ => number,
    }
}

fn random_bytes(rng: &mut Rng) -> Vec<u8> {
    let len = rng.below(9);
    rng.bytes(len)
}

fn random_text(rng: &mut Rng) -> String {
    let characters = ['a', '"', '\\', '/', '\n', '\0', '\x1f', '\x7f', 'ä', '\u{2028}', '😀', '<'];
    (0..rng.below(9)).map(|_| rng.pick(&characters)).collect()
}

#[test]
fn random_messages_of_all_types_survive_a_round_trip() {
    fuzz("json round trip", 140, u64::MAX, |rng| {
        for index in 0..schema::get().messages.len() {
            let wire = random(index, 4, rng);
            let json = to_json(index, &wire, usize::MAX).expect("a message in order");
            let text = String::from_utf8(json).expect("UTF-8");
            let value = next_value(&mut BytesMut::from(text.as_str()), false);
            assert_eq!(value, Ok(Some(Bytes::from(text.clone()))));
            assert_eq!(decode::message(index, text.as_bytes()), Ok(wire), "{text}");
        }
    });
}

#[test]
fn damaged_input_gives_an_error_or_a_message() {
    let methods: Vec<&Method> = schema::get().methods.values().collect();
    fuzz("damaged json", 20_000, u64::MAX, |rng| {
        let method = rng.pick(&methods);
        let wire = random(method.input, 4, rng);
        let mut json = to_json(method.input, &wire, usize::MAX).expect("a message in order");
        mutate(&mut json, 8, rng);
        // Decode the raw text first, then the values that pass the syntax check.
        let _ = method.request(&json);
        let mut buffer = BytesMut::from(&json[..]);
        let mut values = Values::default();
        while let Ok(Some(value)) = values.next(&mut buffer, true) {
            assert!(
                serde_json::from_slice::<serde::de::IgnoredAny>(&value).is_ok()
                    || std::str::from_utf8(&value).is_err()
            );
            if let Ok(wire) = method.request(&value) {
                // An empty message type accepts any valid encoding as unknown fields.
                assert!(WatchProgressRequest::decode(wire).is_ok());
            }
        }
    });
}

#[test]
fn the_description_is_valid_and_complete() {
    let description: serde_json::Value = serde_json::from_str(openapi()).expect("JSON");
    let definitions = description["definitions"].as_object().unwrap();
    let mut references = BTreeSet::new();
    find_references(&description, &mut references);
    let defined: BTreeSet<String> = definitions.keys().map(|name| format!("#/definitions/{name}")).collect();
    assert_eq!(references, defined, "what is used is defined, and the other way round");

    let paths = description["paths"].as_object().unwrap();
    assert_eq!(paths.len(), schema::get().methods.len());
    assert_eq!(paths["/v3/trilith/usage"]["post"]["operationId"], "Inspect_Usage");
    for (path, name, is_additional) in routes() {
        let operation = &paths[path]["post"];
        let (_, name) = name.split_once('.').unwrap();
        let id = name.replace('.', "_") + if is_additional { "2" } else { "" };
        assert_eq!(operation["operationId"], id, "{path}");
        assert!(operation["responses"]["200"]["schema"].is_object());
        assert_eq!(operation["parameters"][0]["in"], "body");
    }
    // All other names begin with their package.
    let nested: Vec<&str> =
        definitions.keys().map(String::as_str).filter(|name| !name.contains("pb")).collect();
    assert_eq!(
        nested,
        [
            "AlarmRequestAlarmAction",
            "CompareCompareResult",
            "CompareCompareTarget",
            "DowngradeRequestDowngradeAction",
            "EventEventType",
            "MemberReportProgress",
            "MemberReportSetting",
            "MemberReportVolume",
            "RangeRequestSortOrder",
            "RangeRequestSortTarget",
            "ReportAbsence",
            "ReportKeyHash",
            "ReportLinkFailure",
            "WatchCreateRequestFilterType",
            "googlerpcStatus",
            "protobufAny",
        ]
    );
    assert!(definitions.contains_key("authpbPermissionType"));
}

fn find_references(value: &serde_json::Value, found: &mut BTreeSet<String>) {
    match value {
        serde_json::Value::Object(members) => {
            found.extend(members.get("$ref").and_then(|name| name.as_str()).map(str::to_owned));
            members.values().for_each(|member| find_references(member, found));
        }
        serde_json::Value::Array(elements) => {
            elements.iter().for_each(|element| find_references(element, found))
        }
        _ => {}
    }
}
