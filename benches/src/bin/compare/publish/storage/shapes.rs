//! The shapes of data: keys and values as applications write them.
//!
//! A pair depends only on its number and on the number of the put, so every server gets the same data. Names,
//! addresses and ids are random: they do not compress, and the keys do not arrive in order.

use prost::encoding::{WireType, encode_key, encode_varint};
use trilith_testkit::Rng;

const TEAMS: [&str; 8] = ["billing", "search", "checkout", "identity", "media", "ads", "risk", "logistics"];
const COMPONENTS: [&str; 8] = ["api", "worker", "gateway", "cache", "ledger", "reports", "events", "store"];
const INSTANCES_PER_SERVICE: u64 = 20;
const PATRONI_MEMBERS: u64 = 3;
/// The keys of a Patroni cluster besides those of its members.
const PATRONI_CLUSTER_KEYS: [&str; 5] = ["leader", "status", "initialize", "history", "config"];
const PATRONI_KEYS: u64 = PATRONI_MEMBERS + PATRONI_CLUSTER_KEYS.len() as u64;
/// The Unix time of the first put.
const START_SECONDS: u64 = 1_790_000_000;
const NODE_AGE_SECONDS_MAX: u64 = 90 * 24 * 3600;
const NODE_LEASE_SECONDS: u64 = 40;
/// 5,000 kubelets renew their leases every 10 s.
const RENEWALS_PER_SECOND: u64 = 500;

#[derive(Debug, Clone, Copy)]
pub(super) enum Shape {
    /// Keys of 96 bytes with two random ids, and values of 11.
    Registry,
    /// The entries of etcd's gRPC resolver. Each has its own lease.
    ServiceDiscovery,
    /// Clusters of three PostgreSQL servers. Each server has a lease.
    Patroni,
    /// The kubelets' Lease objects, which use no leases of etcd.
    KubernetesLeases,
    /// Keys of random hexadecimal digits, and values of random bytes.
    Random { key_bytes: usize, value_bytes: usize },
}

impl Shape {
    pub(super) fn name(self) -> String {
        match self {
            Shape::Registry => "registry".into(),
            Shape::ServiceDiscovery => "service discovery".into(),
            Shape::Patroni => "Patroni".into(),
            Shape::KubernetesLeases => "Kubernetes' leases".into(),
            Shape::Random { value_bytes, .. } => format!("random values of {value_bytes} bytes"),
        }
    }

    /// The index of the lease that the key with this number is attached to.
    pub(super) fn lease(self, number: u64) -> Option<u64> {
        match self {
            Shape::ServiceDiscovery => Some(number),
            Shape::Patroni => {
                // The leader's key follows the members' keys, and shares the first member's lease.
                let position = number % PATRONI_KEYS;
                let first = number / PATRONI_KEYS * PATRONI_MEMBERS;
                (position <= PATRONI_MEMBERS).then_some(first + position % PATRONI_MEMBERS)
            }
            _ => None,
        }
    }

    /// The key with this number, and its value after `puts` earlier puts to the store.
    pub(super) fn pair(self, number: u64, puts: u64) -> (String, Vec<u8>) {
        let mut key_rng = Rng::new(number);
        let mut put_rng = Rng::new(!puts);
        match self {
            Shape::Registry => {
                let service = hex(&mut key_rng, 32);
                let instance = hex(&mut key_rng, 32);
                (format!("/services/production/{service}/instances/{instance}"), b"10.0.0.1:80".into())
            }
            Shape::ServiceDiscovery => {
                let service = application(number / INSTANCES_PER_SERVICE);
                let address = format!("{}:{}", address(number), key_rng.between(30_000, 32_767));
                let value = format!(r#"{{"Op":0,"Addr":"{address}","Metadata":null}}"#);
                (format!("/services/{service}/{address}"), value.into())
            }
            Shape::Patroni => patroni(number, &mut put_rng),
            Shape::KubernetesLeases => {
                let node = format!("ip-{}.eu-west-1.compute.internal", address(number).replace('.', "-"));
                let now = START_SECONDS + puts / RENEWALS_PER_SECOND;
                let value = node_lease(&node, now, &mut key_rng, &mut put_rng);
                (format!("/registry/leases/kube-node-lease/{node}"), value)
            }
            Shape::Random { key_bytes, value_bytes } => {
                let prefix = "/objects/";
                (
                    format!("{prefix}{}", hex(&mut key_rng, key_bytes - prefix.len())),
                    put_rng.bytes(value_bytes),
                )
            }
        }
    }
}

fn hex(rng: &mut Rng, digits: usize) -> String {
    let mut string = String::new();
    while string.len() < digits {
        string += &format!("{:016x}", rng.next());
    }
    string.truncate(digits);
    string
}

fn uuid(rng: &mut Rng) -> String {
    [8, 4, 4, 4, 12].map(|digits| hex(rng, digits)).join("-")
}

/// Permutes the numbers of 24 bits, so that names are scattered but distinct.
fn scatter(number: u64) -> u32 {
    const ODD_FACTOR: u32 = 0x9e_3779;
    (number as u32).wrapping_mul(ODD_FACTOR) % (1 << 24)
}

fn address(number: u64) -> String {
    std::net::Ipv4Addr::from((10 << 24) | scatter(number)).to_string()
}

fn application(number: u64) -> String {
    let mut rng = Rng::new(number);
    format!("{}-{}-{:06x}", rng.pick(&TEAMS), rng.pick(&COMPONENTS), scatter(number))
}

fn patroni(number: u64, put_rng: &mut Rng) -> (String, Vec<u8>) {
    let cluster = number / PATRONI_KEYS;
    let position = number % PATRONI_KEYS;
    let scope = application(cluster);
    let mut rng = Rng::new(!cluster);
    let timeline = rng.between(2, 5);
    let first_lsn = rng.below_u64(1 << 40);
    let lsn = first_lsn + put_rng.below_u64(1 << 24);

    if position < PATRONI_MEMBERS {
        let host = address(number);
        let role =
            if position == 0 { r#""primary""# } else { r#""replica","replication_state":"streaming""# };
        let urls =
            format!(r#""conn_url":"postgres://{host}:5432/postgres","api_url":"http://{host}:8008/patroni""#);
        let progress = format!(r#""xlog_location":{lsn},"timeline":{timeline}"#);
        let value = format!(r#"{{{urls},"state":"running","role":{role},"version":"4.0.4",{progress}}}"#);
        return (format!("/service/{scope}/members/{scope}-{position}"), value.into());
    }

    let name = PATRONI_CLUSTER_KEYS[(position - PATRONI_MEMBERS) as usize];
    let value = match name {
        "leader" => format!("{scope}-0"),
        "status" => {
            let slot = scope.replace('-', "_");
            format!(r#"{{"optime":{lsn},"retain_slots":["{slot}_0","{slot}_1","{slot}_2"]}}"#)
        }
        "initialize" => (rng.next() >> 1).to_string(),
        "history" => {
            let failovers = (1..timeline).map(|timeline| {
                let lsn = rng.below_u64(first_lsn);
                let day = format!("2026-{timeline:02}-{:02}", rng.between(1, 28));
                let clock = [24, 60, 60].map(|limit| format!("{:02}", rng.below(limit))).join(":");
                let time = format!("{day}T{clock}.{:06}+00:00", rng.below(1_000_000));
                let leader = rng.below_u64(PATRONI_MEMBERS);
                format!(r#"[{timeline},{lsn},"no recovery target specified","{time}","{scope}-{leader}"]"#)
            });
            format!("[{}]", Vec::from_iter(failovers).join(","))
        }
        _ => format!(
            concat!(
                r#"{{"ttl":30,"loop_wait":10,"retry_timeout":10,"maximum_lag_on_failover":1048576,"postgresql":"#,
                r#"{{"use_pg_rewind":true,"parameters":{{"max_connections":{},"shared_buffers":"{}MB"}}}}}}"#,
            ),
            100 * rng.between(1, 10),
            128 * rng.between(1, 64),
        ),
    };
    (format!("/service/{scope}/{name}"), value.into())
}

/// A Lease object in the API server's encoding, with its owner and its managed fields.
fn node_lease(node: &str, now: u64, key_rng: &mut Rng, put_rng: &mut Rng) -> Vec<u8> {
    const API_VERSION: &str = "coordination.k8s.io/v1";
    let message = Protobuf::default;
    let time = |seconds, nanoseconds| message().number(1, seconds).number(2, nanoseconds);

    let node_id = uuid(key_rng);
    let owner = message().bytes(1, "Node").bytes(3, node).bytes(4, &node_id).bytes(5, "v1");
    let fields = format!(
        concat!(
            r#"{{"f:metadata":{{"f:ownerReferences":{{".":{{}},"k:{{\"uid\":\"{}\"}}":{{}}}}}},"#,
            r#""f:spec":{{"f:holderIdentity":{{}},"f:leaseDurationSeconds":{{}},"f:renewTime":{{}}}}}}"#,
        ),
        node_id,
    );
    let manager =
        message().bytes(1, "kubelet").bytes(2, "Update").bytes(3, API_VERSION).bytes(4, time(now, 0));
    let manager = manager.bytes(6, "FieldsV1").bytes(7, message().bytes(1, fields)).bytes(8, "");

    let created = time(START_SECONDS - key_rng.below_u64(NODE_AGE_SECONDS_MAX), 0);
    let metadata = message().bytes(1, node).bytes(2, "").bytes(3, "kube-node-lease").bytes(4, "");
    let metadata = metadata.bytes(5, uuid(key_rng)).bytes(6, "").number(7, 0).bytes(8, created);
    let metadata = metadata.bytes(13, owner).bytes(17, manager);

    let renewed = time(now, put_rng.below_u64(1_000_000) * 1000);
    let spec = message().bytes(1, node).number(2, NODE_LEASE_SECONDS).bytes(4, renewed);
    let kind = message().bytes(1, API_VERSION).bytes(2, "Lease");
    let lease = message().bytes(1, metadata).bytes(2, spec);
    Protobuf(b"k8s\0".into()).bytes(1, kind).bytes(2, lease).bytes(3, "").bytes(4, "").0
}

/// An encoded message. Like Kubernetes, and unlike prost, it includes empty fields.
#[derive(Default)]
struct Protobuf(Vec<u8>);

impl Protobuf {
    fn number(mut self, tag: u32, value: u64) -> Protobuf {
        prost::encoding::uint64::encode(tag, &value, &mut self.0);
        self
    }

    fn bytes(mut self, tag: u32, value: impl AsRef<[u8]>) -> Protobuf {
        let value = value.as_ref();
        encode_key(tag, WireType::LengthDelimited, &mut self.0);
        encode_varint(value.len() as u64, &mut self.0);
        self.0.extend_from_slice(value);
        self
    }
}

impl AsRef<[u8]> for Protobuf {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
