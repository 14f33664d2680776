//! Fuzzes every gRPC method with requests generated from etcd's message table and then mutated. The member must keep
//! serving.
//!
//! The long form: `TRILITH_FUZZ_SECONDS=600 cargo test -p trilith-server --test bounded_memory requests_fuzz`.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use prost::encoding::encode_varint;
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse};
use trilith_testkit::{Rng, fuzz, mutate, under_load};

use crate::support::{Client, new_data_dir, start};

/// The maximum nesting of messages.
const DEPTH_MAX: u32 = 5;
/// Calls that block, such as locks and watches, are abandoned after this time.
const CALL_TIMEOUT: Duration = Duration::from_millis(20);

struct Field {
    number: u64,
    kind: &'static str,
    repeated: bool,
}

/// The fields of each message, by its name.
fn messages() -> HashMap<&'static str, Vec<Field>> {
    let mut all: HashMap<_, Vec<Field>> = HashMap::new();
    for row in include_str!("../../../proto/reference/messages.tsv").lines().skip(1) {
        let columns: Vec<&str> = row.split('\t').collect();
        if let (Ok(number), "field") = (columns[1].parse(), columns[4]) {
            let field = Field { number, kind: columns[3], repeated: columns[5].contains("repeated") };
            all.entry(columns[0]).or_default().push(field);
        }
    }
    all
}

fn put_bytes(out: &mut Vec<u8>, number: u64, bytes: &[u8]) {
    encode_varint(number << 3 | 2, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Encodes a well-formed message with a random subset of its fields and random values.
fn message(all: &HashMap<&str, Vec<Field>>, name: &str, depth: u32, rng: &mut Rng) -> Vec<u8> {
    let mut out = Vec::new();
    for field in all.get(name).into_iter().flatten() {
        let count = if field.repeated { rng.below(4) } else { rng.below(3).min(1) };
        for _ in 0..count {
            match field.kind {
                "bytes" | "string" => {
                    let words: [&[u8]; 8] = [b"", b"\0", b"a", b"b", b"b/", b"lock", b"root", b"\xff\xff"];
                    let len = if rng.one_in(20) { rng.below(5000) } else { rng.below(9) };
                    let any: Vec<u8> = rng.bytes(len).iter().map(|byte| byte & 0x7f).collect();
                    let word = if rng.one_in(4) { &any[..] } else { rng.pick(&words) };
                    let word = if field.kind == "string" && !word.is_ascii() { b"a" } else { word };
                    put_bytes(&mut out, field.number, word);
                }
                kind if all.contains_key(kind) => {
                    if depth < DEPTH_MAX {
                        let inner = message(all, kind, depth + 1, rng);
                        put_bytes(&mut out, field.number, &inner);
                    }
                }
                kind if kind.starts_with("map<") => {}
                _ => {
                    let value = if rng.one_in(3) { rng.number() } else { rng.below(6) as u64 };
                    encode_varint(field.number << 3, &mut out);
                    encode_varint(value, &mut out);
                }
            }
        }
    }
    out
}

#[test]
fn no_request_stops_a_member() {
    let all = messages();
    let methods: Vec<(String, &str)> = include_str!("../../../proto/reference/rpcs.tsv")
        .lines()
        .skip(1)
        .map(|row| row.split('\t').collect::<Vec<_>>())
        // With authentication enabled, all later requests would be refused.
        .filter(|columns| columns[1] != "AuthEnable")
        .map(|columns| (format!("/{}/{}", columns[0], columns[1]), columns[2]))
        .collect();
    assert!(methods.len() > 50 && all.len() > 50);
    let dir = new_data_dir("requests");
    let member = start(&dir, &["--unsafe-no-fsync", "--bcrypt-cost=4"]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let local = tokio::task::LocalSet::new();
    let client = local.block_on(&runtime, Client::connect(member.address));
    let mut answered = 0;
    let rounds = fuzz("requests of clients", 1500, 1 << 30, |rng| {
        let (path, kind) = &methods[rng.below(methods.len())];
        let mut frames = Vec::new();
        for _ in 0..1 + rng.below(3) * rng.below(2) {
            let mut bytes = message(&all, kind, 0, rng);
            if rng.one_in(3) && !bytes.is_empty() {
                mutate(&mut bytes, 8, rng);
            }
            frames.push(0);
            frames.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
            frames.extend_from_slice(&bytes);
        }
        if rng.one_in(20) {
            mutate(&mut frames, 8, rng);
        }
        local.block_on(&runtime, async {
            let call = client.status_of(path, Bytes::from(frames), &[]);
            answered += u64::from(tokio::time::timeout(under_load(CALL_TIMEOUT), call).await.is_ok());
        });
    });
    assert!(answered > rounds / 2, "{answered} of {rounds} were answered");
    assert!(member.anonymous_bytes() < 512 << 20, "{} bytes", member.anonymous_bytes());
    local.block_on(&runtime, async {
        let request = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        let _: RangeResponse = client.call("/etcdserverpb.KV/Range", &request).await;
    });
    member.stop();
}
