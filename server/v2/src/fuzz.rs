//! Damaged forms, and keys and values that v3 clients have written below the prefix, must give valid JSON.

use bytes::Bytes;
use serde_json::Value;
use trilith_proto::mvccpb::{Event, KeyValue};
use trilith_testkit::{Rng, fuzz, mutate};

use crate::event::list_json;
use crate::list::Listing;
use crate::path::Path;
use crate::record::{Action, Header, Node};
use crate::request::Request;
use crate::watch::revision::Revision;

const MEMORY_BYTES: u64 = 256 << 20;

fn assert_json(json: &str) {
    serde_json::from_str::<Value>(json).unwrap_or_else(|error| panic!("{json}: {error}"));
}

#[test]
fn fuzzed_forms_are_parsed_or_refused() {
    let put = http::Request::put("/").header("content-type", "application/x-www-form-urlencoded");
    let (head, ()) = put.body(()).unwrap().into_parts();
    fuzz("forms", 15_000, MEMORY_BYTES, |rng| {
        let mut form =
            b"value=a+%c3%a9&ttl=5&prevIndex=7&prevValue=%22&refresh=false&dir=0&prevExist=true".to_vec();
        mutate(&mut form, 8, rng);
        let path = String::from_utf8_lossy(&form[..rng.below(form.len())]).into_owned();
        if let Err(error) = Request::parse(&head, &path, &form) {
            assert_json(&error.to_json());
        }
    });
}

fn pair(rng: &mut Rng) -> KeyValue {
    let mut key = String::from("/v2/keys/");
    for _ in 0..rng.below(5) {
        key += rng.pick(&["a/", "a/", "a-/", "_b/", "/", "../", "c", "\0directory", "\0deletion"]);
    }
    let action = rng.pick(&[None, Some(Action::Set), Some(Action::Delete), Some(Action::Get)]);
    let (created, ttl) = (Some(rng.number().cast_signed()), Some(rng.number()));
    let header =
        Header { action, dir: rng.chance(50), refresh: rng.chance(10), created, ttl, time: rng.number() };
    let mut value = header.encode(b"value").to_vec();
    if rng.chance(30) {
        mutate(&mut value, 8, rng);
    }
    let lease = rng.between(0, 1);
    KeyValue {
        key: key.into(),
        value: Bytes::from(value),
        create_revision: 2,
        mod_revision: 3,
        version: 1,
        lease,
    }
}

#[test]
fn fuzzed_pairs_make_valid_lists_and_events() {
    fuzz("pairs", 5500, MEMORY_BYTES, |rng| {
        let mut pairs: Vec<KeyValue> = (0..rng.below(12)).map(|_| pair(rng)).collect();
        pairs.sort_by(|one, other| one.key.cmp(&other.key));
        pairs.dedup_by(|one, other| one.key == other.key);

        let (mut listing, mut revision) = (Listing::new(&Path::root(), rng.chance(50)), Revision::new(3));
        for kv in pairs {
            listing.add(&kv);
            let prev_kv = rng.chance(80).then(|| pair(rng));
            revision.add(&Event { r#type: rng.below(2) as i32, kv: Some(kv), prev_kv });
        }

        let nodes = listing.into_visible();
        assert!(nodes.is_sorted_by(|one, next| one.path.list_order(&next.path).is_lt()), "{nodes:?}");
        assert_json(&list_json(&Node::implicit(Path::root(), 0), &nodes, rng.number()));
        if let Some(event) = revision.into_event() {
            assert_json(&event.to_json(true));
        }
    });
}
