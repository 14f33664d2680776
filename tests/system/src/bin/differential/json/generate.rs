//! Random requests to the JSON gateway: each route gets its message with random fields in random spellings.
//!
//! The values make most requests valid, and their answers independent of time and chance: leases expire late, each
//! lock has only one contender, and no added member needs to vote.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::Method;
use serde_json::json;
use trilith_testkit::Rng;

use crate::gateway::{End, JsonRequest, MARKER};
use crate::op::Response;

use super::schema::{Field, Schema};
use super::spell;

/// The keys are single letters, few enough that etcd sorts their pairs in a defined order.
const KEYS: &[u8] = b"abcdefghij";
const LEASES: [i64; 8] = [1, 2, 3, 4, 5, 6, i64::MAX, -5];
const TTL_MIN_SECONDS: i64 = 50_000;
/// Ids that no member has.
const UNKNOWN_MEMBERS: [u64; 2] = [77, u64::MAX];
/// Users without root, who must always be able to log in.
const USERS: [&str; 5] = ["ann", "bob", "cid", "", "d\u{e9}d\u{e9}"];
const ROLES: [&str; 4] = ["r1", "r2", "r3", ""];
/// URLs that reach no member.
const PEER_URLS: [&str; 4] = ["", "127.0.0.1:1", "http://127.0.0.1", "ftp://127.0.0.1:1"];
/// Versions to which etcd 3.7 cannot be downgraded.
const VERSIONS: [&str; 5] = ["", "x", "3.7.0", "3.8.0", "3.5.0"];

/// Half of all requests use these routes.
const KV_ROUTES: [&str; 4] = ["/v3/kv/range", "/v3/kv/put", "/v3/kv/txn", "/v3/kv/deleterange"];
/// Streams without an end. The generator creates requests for them separately.
const ENDLESS_ROUTES: [&str; 2] = ["/v3/watch", "/v3/election/observe"];
/// Routes whose requests would change their meaning if a field were lost. They are never damaged.
const UNDAMAGED_ROUTES: [&str; 7] = [
    "/v3/auth/role/",
    "/v3/cluster/member/",
    "/v3/election/",
    "/v3/kv/compaction",
    "/v3/lease/grant",
    "/v3/lock/lock",
    "/v3/maintenance/",
];
/// Fields that are always set. Without a lease, a lock gets a random one. Permissions with the same key have no
/// defined order. Only etcd accepts a member without addresses.
const REQUIRED: [(&str, &str); 13] = [
    ("authpb.Permission", "key"),
    ("authpb.Permission", "range_end"),
    ("etcdserverpb.AuthRoleRevokePermissionRequest", "key"),
    ("etcdserverpb.AuthRoleRevokePermissionRequest", "range_end"),
    ("etcdserverpb.CompactionRequest", "revision"),
    ("etcdserverpb.LeaseGrantRequest", "ID"),
    ("etcdserverpb.LeaseGrantRequest", "TTL"),
    ("etcdserverpb.MemberUpdateRequest", "peerURLs"),
    ("v3electionpb.CampaignRequest", "lease"),
    ("v3electionpb.CampaignRequest", "name"),
    ("v3electionpb.LeaderKey", "lease"),
    ("v3lockpb.LockRequest", "lease"),
    ("v3lockpb.LockRequest", "name"),
];

const UNUSUAL_PATHS: [&str; 12] = [
    "/v3",
    "/v3/",
    "/v3/kv",
    "/v3/kv/none",
    "/v3/kv/put/",
    "/v3/kv/put:put",
    "/v3/kv/%72ange",
    "/v3/kv/range?limit=1",
    "/v3beta",
    "/v2/keys/a",
    "/none",
    "/",
];

pub(super) struct Generator {
    schema: Schema,
    rng: Rng,
    /// The number of requests until authentication is enabled; None afterwards.
    requests_before_auth: Option<usize>,
    revision: i64,
    /// The revision at which each lease won its election.
    won: BTreeMap<i64, i64>,
    /// Requests that must follow, the next one last.
    pending: Vec<JsonRequest>,
    /// The lease that the current request uses for locks and elections.
    lease: i64,
    /// The last key of the current request.
    key: u8,
}

/// A POST request in the usual form.
fn post(path: &str, body: impl Into<Bytes>) -> JsonRequest {
    JsonRequest {
        method: Method::POST,
        path: path.to_owned(),
        headers: Vec::new(),
        user: None,
        body: body.into(),
        end: End::Whole,
        login: None,
    }
}

impl Generator {
    /// Authentication is enabled after about `requests_before_auth` requests.
    pub(super) fn new(seed: u64, requests_before_auth: usize) -> Generator {
        Generator {
            schema: Schema::read(),
            rng: Rng::new(seed),
            requests_before_auth: Some(requests_before_auth),
            revision: 1,
            won: BTreeMap::new(),
            pending: Vec::new(),
            lease: LEASES[0],
            key: KEYS[0],
        }
    }

    pub(super) fn learn(&mut self, response: &Response) {
        let Response::Json(answer) = response else { return };
        self.revision = self.revision.max(answer.revision());
        if let (Some(lease), Some(rev)) = (answer.number("/leader/lease"), answer.number("/leader/rev")) {
            self.won.insert(lease, rev);
        }
    }

    pub(super) fn next_request(&mut self) -> JsonRequest {
        self.requests_before_auth = self.requests_before_auth.map(|left| left.saturating_sub(1));
        if self.pending.is_empty() && self.requests_before_auth == Some(0) {
            self.requests_before_auth = None;
            self.pending = enable_auth();
        }
        if let Some(request) = self.pending.pop() {
            return request;
        }
        self.lease = self.rng.pick(&LEASES);
        match self.rng.below(100) {
            0..5 => self.misrouted(),
            5..8 if self.auth_enabled() => self.login(),
            5..7 => self.watch(),
            7 => self.observe(),
            _ => self.call(),
        }
    }

    /// Whether authentication is enabled.
    fn auth_enabled(&self) -> bool {
        self.requests_before_auth.is_none()
    }

    /// A valid or slightly damaged request to a random route.
    fn call(&mut self) -> JsonRequest {
        let routes = &self.schema.routes;
        let route = self.rng.pick_ref(routes);
        let (mut path, mut message) = (route.path, route.request);
        if ENDLESS_ROUTES.contains(&path) || self.rng.chance(50) {
            path = self.rng.pick(&KV_ROUTES);
            message = routes.iter().find(|route| route.path == path).map_or(message, |route| route.request);
        }
        let mut body = Vec::new();
        self.message(&mut body, message, 2);
        let fragile = UNDAMAGED_ROUTES.iter().any(|prefix| path.starts_with(prefix));
        if !fragile && self.rng.chance(8) {
            spell::damage(&mut self.rng, &mut body);
        }
        if path == "/v3/maintenance/alarm" {
            self.disarm();
        }
        let mut request = post(path, body);
        if self.rng.chance(10) {
            request.path = path.replacen("/v3/", "/v3beta/", 1);
        }
        request.headers = self.headers();
        request.user = self.user();
        // Authentication must stay enabled.
        if self.auth_enabled() && path == "/v3/auth/disable" {
            request.user = None;
        }
        request
    }

    /// A request with another method, or to an unknown path.
    fn misrouted(&mut self) -> JsonRequest {
        let mut request = self.call();
        if self.rng.chance(50) {
            const METHODS: [Method; 6] =
                [Method::GET, Method::PUT, Method::DELETE, Method::HEAD, Method::PATCH, Method::OPTIONS];
            request.method = self.rng.pick_ref(&METHODS).clone();
        } else {
            request.path = self.rng.pick(&UNUSUAL_PATHS).to_owned();
        }
        request
    }

    fn headers(&mut self) -> Vec<(&'static str, String)> {
        let kind = match self.rng.below(20) {
            0..10 => "application/json",
            10..14 => "application/x-www-form-urlencoded",
            14 => "text/plain; charset=utf-8",
            15 => "nothing;;",
            _ => "",
        };
        let mut headers = Vec::new();
        let mut add = |name, value: &str| headers.push((name, value.to_owned()));
        if !kind.is_empty() {
            add("content-type", kind);
        }
        match self.rng.below(100) {
            0 => add("accept", "text/html"),
            1 => add("origin", "http://page.example"),
            2 => add("grpc-timeout", "10S"),
            3 => add("grpc-timeout", "soon"),
            4 => add("grpc-metadata-hasleader", "true"),
            _ => {}
        }
        headers
    }

    fn user(&mut self) -> Option<(&'static str, &'static str)> {
        let header = if self.rng.chance(90) { "authorization" } else { "grpc-metadata-token" };
        let name = match self.rng.below(10) {
            0..5 => "root",
            5..7 => "ann",
            7 => "bob",
            8 => "nobody",
            _ => return None,
        };
        self.auth_enabled().then_some((header, name))
    }

    fn login(&mut self) -> JsonRequest {
        let name = self.rng.pick(&["root", "ann", "bob"]);
        login(name)
    }

    /// Ends all alarms that a request may have raised.
    fn disarm(&mut self) {
        for member in [0, UNKNOWN_MEMBERS[0], UNKNOWN_MEMBERS[1]] {
            for alarm in ["NONE", "NOSPACE", "CORRUPT"] {
                let body = json!({ "action": "DEACTIVATE", "memberID": member, "alarm": alarm });
                let mut request = post("/v3/maintenance/alarm", body.to_string());
                request.user = self.auth_enabled().then_some(("authorization", "root"));
                self.pending.push(request);
            }
        }
    }

    /// A watch whose range contains the marker, and whose filter accepts at least one of its events.
    fn watch(&mut self) -> JsonRequest {
        let mut create = json!({ "key": MARKER });
        if self.rng.chance(80) {
            create = json!({ "key": spell::base64(&[self.rng.pick(KEYS)]), "range_end": "AA==" });
        }
        let mut sees_deletes = true;
        if self.rng.chance(30) {
            sees_deletes = self.rng.chance(50);
            create["filters"] = json!([if sees_deletes { "NOPUT" } else { "NODELETE" }]);
        }
        let mut start_revision = 0;
        if self.rng.chance(50) {
            start_revision = self.rng.between((self.revision - 100).max(1), self.revision + 1);
            create["start_revision"] = json!(start_revision.to_string());
        }
        create["prev_kv"] = self.rng.chance(30).into();
        create["watch_id"] = self.rng.below(5).into();
        let name = self.rng.pick(&["create_request", "createRequest"]);
        let mut request = post("/v3/watch", json!({ name: create }).to_string());
        request.end = End::Marker { start_revision, sees_deletes };
        request
    }

    /// Observes an election that has just been won.
    fn observe(&mut self) -> JsonRequest {
        let lease = self.lease.to_string();
        let name = spell::base64(&self.lock_name());
        let mut observe = post("/v3/election/observe", json!({ "name": name }).to_string());
        observe.end = End::FirstLine;
        let campaign = json!({ "name": name, "lease": lease, "value": MARKER });
        self.pending = vec![observe, post("/v3/election/campaign", campaign.to_string())];
        let grant = json!({ "ID": lease, "TTL": TTL_MIN_SECONDS });
        post("/v3/lease/grant", grant.to_string())
    }

    /// The name of a lock or an election. Each lease has its own, so no request waits for another holder.
    fn lock_name(&self) -> Vec<u8> {
        format!("L{}", self.lease).into_bytes()
    }

    fn message(&mut self, out: &mut Vec<u8>, message: &str, depth: u32) {
        let fields = self.schema.fields(message);
        let choices = fields.iter().filter(|field| field.one_of).count().max(1);
        let mut chosen = self.rng.below(choices);
        out.push(b'{');
        let begin = out.len();
        for field in &fields {
            let required = REQUIRED.contains(&(message, field.name));
            let given = if field.one_of {
                let last = chosen == 0;
                chosen = chosen.wrapping_sub(1);
                last && self.rng.chance(97) || self.rng.below(200) == 0
            } else {
                required || self.rng.chance(if field.name == "key" { 96 } else { 30 })
            };
            if !given {
                continue;
            }
            self.comma(out, begin);
            out.extend(spell::name(&mut self.rng, field.name).into_bytes());
            out.push(b':');
            // Some invalid values are a valid leader key without a lease, for which etcd grants a random one.
            if !required && field.name != "leader" && self.rng.chance(1) {
                out.extend(spell::invalid_value(&mut self.rng).as_bytes());
            } else if field.repeated {
                self.list(out, message, *field, depth);
            } else {
                self.value(out, message, *field, depth);
            }
        }
        if self.rng.chance(3) {
            self.comma(out, begin);
            out.extend(b"\"unknown\":");
            out.extend(spell::invalid_value(&mut self.rng).as_bytes());
        }
        out.push(b'}');
    }

    fn comma(&mut self, out: &mut Vec<u8>, begin: usize) {
        if out.len() > begin {
            out.push(b',');
        }
        if self.rng.chance(3) {
            out.extend(b" \n\t");
        }
    }

    fn list(&mut self, out: &mut Vec<u8>, message: &str, field: Field, depth: u32) {
        // Nested transactions are short.
        let max_len = if depth == 0 { 0 } else { 3 };
        let min_len = i64::from(REQUIRED.contains(&(message, field.name)));
        out.push(b'[');
        for at in 0..self.rng.between(min_len, max_len) {
            if at > 0 {
                out.push(b',');
            }
            self.value(out, message, field, depth - 1);
        }
        out.push(b']');
    }

    fn value(&mut self, out: &mut Vec<u8>, message: &str, field: Field, depth: u32) {
        let spelled = match field.kind {
            "bool" => self.rng.chance(50).to_string(),
            "bytes" => {
                let bytes = self.bytes(message, field.name);
                spell::bytes(&mut self.rng, &bytes)
            }
            "string" => {
                let text = self.text(message, field.name);
                spell::text(&mut self.rng, text)
            }
            "uint64" => {
                let id = self.rng.pick(&UNKNOWN_MEMBERS);
                spell::number(&mut self.rng, id)
            }
            "int64" => {
                let number = self.number(message, field.name);
                spell::number(&mut self.rng, number)
            }
            // An unknown action crashes etcd.
            "enum etcdserverpb.AlarmRequest.AlarmAction" => {
                format!("\"{}\"", self.rng.pick(&["GET", "ACTIVATE", "DEACTIVATE"]))
            }
            kind => match kind.strip_prefix("enum ") {
                Some(kind) => spell::enumeration(&mut self.rng, self.schema.names(kind)),
                None => return self.message(out, kind, depth),
            },
        };
        out.extend(spelled.into_bytes());
    }

    fn bytes(&mut self, message: &str, field: &str) -> Vec<u8> {
        match (message, field) {
            // All other names belong to locks and elections.
            (_, "name") => self.lock_name(),
            ("v3electionpb.LeaderKey" | "v3lockpb.UnlockRequest", "key") => {
                let sign = if self.lease < 0 { "-" } else { "" };
                format!("L{}/{sign}{:x}", self.lease, self.lease.unsigned_abs()).into_bytes()
            }
            (_, "key") => {
                self.key = self.rng.pick(KEYS);
                vec![self.key]
            }
            ("authpb.Permission" | "etcdserverpb.AuthRoleRevokePermissionRequest", _) => match self.key % 3 {
                0 => Vec::new(),
                1 => vec![self.key + 2],
                _ => vec![0],
            },
            (_, "range_end") => match self.rng.below(10) {
                0..4 => vec![self.key + 1 + self.rng.below(5) as u8],
                4..6 => vec![0],
                6 => vec![self.rng.pick(KEYS)],
                _ => Vec::new(),
            },
            _ => {
                let len = match self.rng.below(1000) {
                    // Sizes near the limits of a request.
                    0 => 1_600_000,
                    1 => 2_200_000,
                    2..10 => self.rng.below(100_000),
                    _ => self.rng.below(12),
                };
                self.rng.bytes(len)
            }
        }
    }

    fn text(&mut self, message: &str, field: &str) -> &'static str {
        let choices: &[&str] = match field {
            "role" => &ROLES,
            "name" if message.contains("Role") && !message.contains("User") => &ROLES,
            "password" => &["pw", "pw", "pw", "other", ""],
            "hashedPassword" => &[""],
            "peerURLs" if message.contains("Update") => &["http://127.0.0.1:1"],
            "peerURLs" => &PEER_URLS,
            "version" => &VERSIONS,
            _ => &USERS,
        };
        self.rng.pick(choices)
    }

    fn number(&mut self, message: &str, field: &str) -> i64 {
        match (message, field) {
            // During a compaction, the hash of other revisions depends on its progress.
            ("etcdserverpb.HashKVRequest", _) => self.rng.pick(&[0, i64::MAX]),
            // After a compaction at revision 0, etcd returns the hash of an empty store.
            ("etcdserverpb.CompactionRequest", _) => {
                self.rng.between((self.revision - 50).max(1), self.revision + 1)
            }
            (_, "lease") if message.starts_with("v3") => self.lease,
            (_, "lease" | "ID") => self.rng.pick(&LEASES),
            (_, "TTL") => TTL_MIN_SECONDS + self.rng.between(0, 1000),
            (_, "rev") => self.won.get(&self.lease).copied().unwrap_or(self.revision),
            (_, "limit" | "version") => self.rng.between(-1, 6),
            _ if self.rng.chance(5) => self.rng.pick(&[i64::MIN, -1, i64::MAX]),
            _ => self.rng.between(self.revision - 60, self.revision),
        }
    }
}

/// Logs in a user with the common password.
fn login(name: &'static str) -> JsonRequest {
    let body = json!({ "name": name, "password": "pw" });
    JsonRequest { login: Some(name), ..post("/v3/auth/authenticate", body.to_string()) }
}

/// Creates users, enables authentication and logs the users in. The first request is last.
fn enable_auth() -> Vec<JsonRequest> {
    let add = |name: &str| post("/v3/auth/user/add", json!({ "name": name, "password": "pw" }).to_string());
    let grant = |name: &str, role: &str| {
        post("/v3/auth/user/grant", json!({ "user": name, "role": role }).to_string())
    };
    let mut requests = vec![
        add("root"),
        grant("root", "root"),
        add("ann"),
        grant("ann", "r1"),
        add("bob"),
        post("/v3/auth/enable", "{}"),
        login("root"),
        login("ann"),
        login("bob"),
    ];
    requests.reverse();
    requests
}
