//! The calls of the Inspect service about keys, compared with a model. `tests/inspect` runs the commands.

use std::collections::BTreeMap;

use trilith_member::service::{auth, inspect};
use trilith_proto::authpb::permission::Type;
use trilith_proto::authpb::{Permission, UserAddOptions};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::trilithpb::{
    FindRequest, FindResponse, HistoryRequest, HistoryResponse, Usage, UsageRequest, UsageResponse,
};
use trilith_rpc::credentials::Caller;
use trilith_rpc::status::{self, Status};
use trilith_testkit::{Rng, seed};

use crate::harness::TestNode;
use crate::messages::{bytes, decode, delete, op_put, text, txn};

/// Calls a service as the user with this name.
macro_rules! call_as {
    ($node:expr, $user:expr, $call:path, $request:expr) => {{
        let (handle, request) = ($node.handle.called_by(Caller::new(None, Some($user.into()))), $request);
        $node.run(async move { $call(&handle, request).await })
    }};
}

/// The intervals that the user `reader` may read. It may also write all keys.
const READABLE: [(&str, &str); 3] = [("/a", "/a/b"), ("/a/b/a", "/a/b/a\0"), ("b/", "b0")];

fn may_read(user: &str, key: &str) -> bool {
    user == "root" || READABLE.iter().any(|(start, end)| (*start..*end).contains(&key))
}

fn enable_auth(node: &mut TestNode) {
    for name in ["root", "reader"] {
        let options = Some(UserAddOptions { no_password: true });
        let user = pb::AuthUserAddRequest { name: name.into(), options, ..Default::default() };
        call_as!(node, "root", auth::user_add, user).unwrap();
        call_as!(node, "root", auth::role_add, pb::AuthRoleAddRequest { name: name.into() }).unwrap();
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        call_as!(node, "root", auth::user_grant_role, grant).unwrap();
    }
    let reads = READABLE.map(|interval| (Type::Read, interval));
    for (kind, (key, end)) in reads.into_iter().chain([(Type::Write, ("\0", "\0"))]) {
        let perm = Some(Permission { perm_type: kind.into(), key: bytes(key), range_end: bytes(end) });
        let grant = pb::AuthRoleGrantPermissionRequest { name: "reader".into(), perm };
        call_as!(node, "root", auth::role_grant_permission, grant).unwrap();
    }
    call_as!(node, "root", auth::enable, pb::AuthEnableRequest {}).unwrap();
}

/// For each key, its revisions in order, each with its value or None for a deletion.
type Model = BTreeMap<String, Vec<(i64, Option<String>)>>;

fn word(len_max: usize, rng: &mut Rng) -> String {
    (0..1 + rng.below(len_max)).map(|_| rng.pick(&['/', '/', 'a', 'b', '.'])).collect()
}

/// A member with random keys and authentication.
fn random_store() -> (TestNode, Model, Rng) {
    let seed = seed(1);
    let (mut node, mut model, mut rng) = (TestNode::new(), Model::new(), Rng::new(seed));
    for _ in 0..1500 {
        let (key, value) = (word(6, &mut rng), word(30, &mut rng));
        let is_live = model.get(&key).is_some_and(|changes| changes.last().unwrap().1.is_some());
        let value = if is_live && rng.one_in(3) {
            node.delete(delete(&key, "")).unwrap();
            None
        } else {
            node.put(&key, &value);
            Some(value)
        };
        model.entry(key).or_default().push((node.revision(), value));
    }
    enable_auth(&mut node);
    (node, model, rng)
}

fn put_all(node: &mut TestNode, pairs: impl Iterator<Item = (String, String)>) {
    let ops: Vec<_> = pairs.map(|(key, value)| op_put(&key, &value)).collect();
    for ops in ops.chunks(128) {
        node.txn(txn(ops.to_vec(), vec![])).unwrap();
    }
}

fn history(node: &mut TestNode, user: &str, request: HistoryRequest) -> Result<HistoryResponse, Status> {
    call_as!(node, user, inspect::history, request).map(decode)
}

fn of_key(key: &str) -> HistoryRequest {
    HistoryRequest { key: bytes(key), ..Default::default() }
}

/// The steps of a whole search.
fn find(node: &mut TestNode, user: &str, mut request: FindRequest) -> Result<Vec<FindResponse>, Status> {
    let mut steps = Vec::new();
    loop {
        let step: FindResponse = decode(call_as!(node, user, inspect::find, request.clone())?);
        assert!(!step.local && (step.next.is_empty() || step.next > request.start));
        request.start = step.next.clone();
        steps.push(step);
        if request.start.is_empty() {
            return Ok(steps);
        }
    }
}

#[test]
fn a_search_finds_the_readable_keys_that_match() {
    let (mut node, model, mut rng) = random_store();
    for round in 0..40 {
        let (user, prefix) = (rng.pick(&["root", "reader"]), rng.pick(&["", "/", "/a/", "b"]));
        let (wanted, values, limit) = (word(4, &mut rng), round % 2 == 0, 1 + rng.below(60));
        let expected = model.iter().filter_map(|(key, changes)| {
            let (revision, Some(value)) = changes.last().unwrap() else { return None };
            let matches = key.contains(&wanted) || (values && value.contains(&wanted));
            (matches && key.starts_with(prefix) && may_read(user, key))
                .then(|| (key.clone(), *revision, value.len() as u64, !key.contains(&wanted)))
        });

        let (start, prefix) = (bytes(""), bytes(prefix));
        let request = FindRequest { text: bytes(&wanted), prefix, values, start, limit: limit as u32 };
        let steps = find(&mut node, user, request).unwrap();
        assert!(steps.iter().all(|step| step.matches.len() <= limit));
        let found = steps.iter().flat_map(|step| &step.matches);
        let found =
            found.map(|found| (text(&found.key), found.mod_revision, found.value_bytes, found.in_value));
        assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
    }

    let request = FindRequest { text: bytes("a"), prefix: bytes("a"), ..Default::default() };
    assert_eq!(find(&mut node, "reader", request.clone()), Err(status::PERMISSION_DENIED));
    assert_eq!(find(&mut node, "unknown", request), Err(status::PERMISSION_DENIED));
    assert!(find(&mut node, "root", FindRequest::default()).unwrap_err().message.contains("empty"));
}

#[test]
fn a_step_of_a_search_is_bounded_even_among_deleted_keys() {
    let mut node = TestNode::new();
    put_all(&mut node, (0..51_000).map(|n| (format!("k{n:05}"), String::new())));
    let request = |values| FindRequest { text: bytes("k50999"), values, ..Default::default() };
    let searched = |node: &mut TestNode, request| {
        let steps = find(node, "", request).unwrap();
        assert_eq!(steps.last().unwrap().matches[0].key, "k50999");
        Vec::from_iter(steps.iter().map(|step| step.keys_searched))
    };

    assert_eq!(searched(&mut node, request(false)), [50_000, 1000]);
    let with_values =
        searched(&mut node, FindRequest { prefix: bytes("k"), start: bytes("k45"), ..request(true) });
    assert!(with_values.len() == 2 && with_values.iter().sum::<u64>() == 6000, "{with_values:?}");
    node.delete(delete("k", "k50900")).unwrap();
    assert_eq!(searched(&mut node, request(false)), [100]);

    // That step has skipped the deleted keys.
    let root = node.handle.root();
    let mut keys = root.view().keys(trilith_engine::KeyRange { start: b"", end: Some(b"") }, 0).unwrap();
    assert_eq!(&*keys.next_within(&mut 1000).unwrap().unwrap().key, b"k50900");
}

#[test]
fn the_pages_of_a_history_have_the_changes_that_are_not_compacted() {
    let (mut node, model, mut rng) = random_store();
    node.handle = node.handle.called_by(Caller::new(None, Some("root".into())));
    // A compaction that is not physical may not have removed anything yet.
    for (compacted, physical) in [(0, false), (700, false), (1100, true)] {
        if compacted > 0 {
            node.compact(compacted, physical).unwrap();
        }
        for (key, changes) in model.iter().filter(|(key, _)| key.len() < 4) {
            let base = changes.iter().rposition(|(revision, _)| *revision <= compacted);
            let is_gone = |at: usize| changes[at].1.is_none() && changes[at].0 < compacted;
            let expected = changes[base.map_or(0, |at| at + usize::from(is_gone(at)))..].iter().rev();

            let (mut found, mut request) = (Vec::new(), of_key(key));
            loop {
                request.limit = rng.below(8) as u32;
                let page = history(&mut node, "root", request.clone()).unwrap();
                assert_eq!(page.compact_revision, compacted);
                let changes = page.changes.iter();
                found.extend(
                    changes.map(|change| (change.revision, (!change.deleted).then(|| text(&change.value)))),
                );
                request.revision = page.next;
                if page.next == 0 {
                    break;
                }
            }
            assert_eq!(found, Vec::from_iter(expected.cloned()), "{key} after a compaction at {compacted}");
            assert_eq!(history(&mut node, "reader", of_key(key)).is_ok(), may_read("reader", key), "{key}");
        }
    }

    let at = |revision| HistoryRequest { revision, ..of_key("a") };
    assert_eq!(history(&mut node, "root", at(1099)), Err(status::COMPACTED));
    assert_eq!(history(&mut node, "root", at(9999)), Err(status::FUTURE_REV));
    assert_eq!(history(&mut node, "root", of_key("")), Err(status::EMPTY_KEY));
}

#[test]
fn a_decoded_history_has_differences_and_marks_secrets() {
    let mut node = TestNode::new();
    for value in [r#"{"kind":"Secret"}"#, r#"{"kind":"Other"}"#, "\x1b["] {
        node.put("k", value);
    }
    node.delete(delete("k", "")).unwrap();

    let page = history(&mut node, "", HistoryRequest { decode: true, limit: 3, ..of_key("k") }).unwrap();
    let shown = page.changes.iter().map(|change| (&*change.format, &*change.diff, change.secret));
    let expected = [
        ("", "@@ -1 +0,0 @@\n-\\x1b[\n", false),
        ("text", "@@ -1,3 +1 @@\n-{\n-  \"kind\": \"Other\"\n-}\n+\\x1b[\n", false),
        ("json", "@@ -1,3 +1,3 @@\n {\n-  \"kind\": \"Secret\"\n+  \"kind\": \"Other\"\n }\n", true),
    ];
    assert_eq!((Vec::from_iter(shown), page.next), (expected.to_vec(), 2));
    assert!(page.changes.iter().all(|change| change.value.is_empty()));
}

#[test]
fn a_page_of_large_values_ends_after_a_mebibyte() {
    let mut node = TestNode::new();
    for _ in 0..3 {
        node.put("k", &"v".repeat(600_000));
    }
    let page = history(&mut node, "", of_key("k")).unwrap();
    assert_eq!((page.changes.len(), page.next), (2, 2));
}

fn usage(node: &mut TestNode, user: &str, request: UsageRequest) -> UsageResponse {
    decode(call_as!(node, user, inspect::usage, request).unwrap())
}

fn sums(usage: &Usage) -> [u64; 3] {
    [usage.keys, usage.live_bytes, usage.history_bytes]
}

/// The readable children of a prefix in the model, with their sums. Without `is_grouped`, each key is a child.
fn children(model: &Model, user: &str, prefix: &str, is_grouped: bool) -> BTreeMap<String, [u64; 3]> {
    let mut children = BTreeMap::new();
    for (key, changes) in model.iter().filter(|(key, _)| key.starts_with(prefix) && may_read(user, key)) {
        let slash = key[prefix.len()..].find('/').filter(|_| is_grouped);
        let name = slash.map_or(&key[..], |at| &key[..=prefix.len() + at]);
        let [keys, live, history]: &mut [u64; 3] = children.entry(name.to_owned()).or_default();
        for (at, (_, value)) in changes.iter().enumerate() {
            let is_live = value.is_some() && at + 1 == changes.len();
            *keys += u64::from(is_live);
            *(if is_live { &mut *live } else { &mut *history }) +=
                (key.len() + value.as_ref().map_or(0, String::len)) as u64;
        }
    }
    children
}

/// Asserts that a list has the largest of the expected children, with their sums.
fn assert_largest(found: &[Usage], expected: &BTreeMap<String, [u64; 3]>, limit: usize) {
    let size = |[_, live, history]: [u64; 3]| live + history;
    let mut sizes: Vec<u64> = expected.values().map(|sums| size(*sums)).filter(|size| *size > 0).collect();
    sizes.sort_by(|a, b| b.cmp(a));
    sizes.truncate(limit);
    assert_eq!(Vec::from_iter(found.iter().map(|child| size(sums(child)))), sizes);
    for child in found {
        assert_eq!(sums(child), expected[&text(&child.name)], "{child:?}");
    }
}

fn assert_tree(parent: &Usage, model: &Model, user: &str, depth: u32, limit: usize) {
    let expected = children(model, user, &text(&parent.name), true);
    assert_eq!(sums(parent), [0, 1, 2].map(|at| expected.values().map(|sums| sums[at]).sum::<u64>()));
    assert_largest(&parent.children, &expected, limit);
    assert_eq!((parent.more, parent.approximate), (expected.len() > limit, false));
    for child in &parent.children {
        assert_eq!(child.is_key, child.name == parent.name || !child.name.ends_with(b"/"));
        if depth > 1 && !child.is_key {
            assert_tree(child, model, user, depth - 1, limit);
        } else {
            assert_eq!(child.children, []);
        }
    }
}

#[test]
fn the_usage_of_the_readable_keys_equals_a_scan() {
    let (mut node, mut model, mut rng) = random_store();
    // A key with this many revisions is summed instead of scanned.
    node.handle = node.handle.called_by(Caller::new(None, Some("root".into())));
    for _ in 0..150 {
        node.put("/aa", "hot");
        model.entry("/aa".into()).or_default().push((node.revision(), Some("hot".into())));
    }

    for _ in 0..30 {
        let (user, prefix) = (rng.pick(&["root", "reader"]), rng.pick(&["", "/", "/a", "/a/", "b"]));
        let (depth, limit) = (1 + rng.below(3) as u32, 1 + rng.below(20));
        let request = UsageRequest { prefix: bytes(prefix), limit: limit as u32, ..Default::default() };
        let response = usage(&mut node, user, UsageRequest { depth, largest: 5, ..request.clone() });
        assert_tree(&response.total.unwrap(), &model, user, depth, limit);
        assert_largest(&response.largest, &children(&model, user, prefix, false), 5);

        let (mut pages, mut request) = (Vec::new(), UsageRequest { key_order: true, ..request });
        loop {
            let page = usage(&mut node, user, request.clone());
            pages.extend(page.total.unwrap().children.iter().map(|child| (text(&child.name), sums(child))));
            request.start = page.next;
            if request.start.is_empty() {
                break;
            }
        }
        assert_eq!(pages, Vec::from_iter(children(&model, user, prefix, true)));
    }

    let unreadable = UsageRequest { prefix: bytes("a"), ..Default::default() };
    assert_eq!(call_as!(node, "reader", inspect::usage, unreadable).err(), Some(status::PERMISSION_DENIED));
}

#[test]
fn the_search_for_the_largest_among_many_keys_is_exact_or_says_that_it_is_not() {
    let (mut node, mut model, mut rng) = (TestNode::new(), Model::new(), Rng::new(1));
    for number in 0..40_000 {
        let key = if number < 38_000 { format!("/a/{number:05}") } else { format!("/a/37000/{number}") };
        let len = if number == 35_000 { 500_000 } else { rng.below(200) };
        model.insert(key, vec![(0, Some("v".repeat(len)))]);
    }
    for key in ["/a/b/a", "/a/b/b", "/a/c"] {
        model.insert(key.into(), vec![(0, Some("v".repeat(1000)))]);
    }
    put_all(&mut node, model.iter().map(|(key, changes)| (key.clone(), changes[0].1.clone().unwrap())));

    enable_auth(&mut node);
    for user in ["root", "reader"] {
        let request = UsageRequest { prefix: bytes("/a/"), largest: 20, ..Default::default() };
        let response = usage(&mut node, user, request);
        assert_tree(&response.total.unwrap(), &model, user, 1, 100);
        assert_largest(&response.largest, &children(&model, user, "/a/", false), 20);
        assert!(!response.largest_approximate);
    }

    let mut node = TestNode::new();
    // Each revision of a key is a step of the search, so 3,300 keys can exceed its limit.
    for _ in 0..105 {
        put_all(&mut node, (0..3300).map(|number| (format!("~{number:04}"), String::new())));
    }
    node.put("~3299", &"v".repeat(100_000));
    let response =
        usage(&mut node, "", UsageRequest { prefix: bytes("~"), largest: 500, ..Default::default() });
    let total = response.total.unwrap();
    assert_eq!(sums(&total), [3300, 3300 * 5 + 100_000, (104 * 3300 + 1) * 5]);
    assert!(total.approximate && total.more && response.largest_approximate);
    assert_eq!([&total.children[0].name, &response.largest[0].name], ["~3299"; 2]);
}
