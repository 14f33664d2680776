//! Generates objects that resemble pods: Kubernetes' protobuf encoding, 5 to 14 KB, and about as compressible.
//!
//! As in a cluster, the pods of one deployment differ only in names, ids and addresses.

use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::load::random;

const DEPLOYMENTS: u64 = 50;
const CONTAINERS: [&str; 3] = ["app", "proxy", "logs"];
const WORDS: [&str; 16] = [
    "AUTH", "BILLING", "CACHE", "DB", "FEATURE", "GRPC", "HTTP", "LOG", "MAIL", "MODE", "QUEUE", "RETRY",
    "SEARCH", "TIMEOUT", "TOKEN", "URL",
];
const CONDITIONS: [&str; 5] =
    ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];
/// The fields that the controller manager records for each container, apart from its variables.
const MANAGED_FIELDS: &str = r#""f:image":{},"f:imagePullPolicy":{},"f:livenessProbe":{".":{},"f:httpGet":{".":{},
"f:path":{},"f:port":{},"f:scheme":{}},"f:failureThreshold":{},"f:periodSeconds":{},"f:successThreshold":{},
"f:timeoutSeconds":{}},"f:name":{},"f:ports":{".":{},"f:containerPort":{},"f:protocol":{}},"f:resources":{".":{},
"f:limits":{".":{},"f:memory":{}},"f:requests":{".":{},"f:cpu":{},"f:memory":{}}},"f:securityContext":{".":{},
"f:allowPrivilegeEscalation":{},"f:readOnlyRootFilesystem":{},"f:runAsNonRoot":{}},"f:terminationMessagePath":{},
"f:terminationMessagePolicy":{},"f:volumeMounts":{".":{},"f:mountPath":{},"f:readOnly":{}}"#;

/// A protobuf message of strings and messages.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn with(mut self, field: u32, content: impl AsRef<[u8]>) -> Message {
        encode_key(field, WireType::LengthDelimited, &mut self.0);
        encode_varint(content.as_ref().len() as u64, &mut self.0);
        self.0.extend_from_slice(content.as_ref());
        self
    }

    fn pair(first: impl AsRef<[u8]>, second: impl AsRef<[u8]>) -> Message {
        Message::default().with(1, first).with(2, second)
    }
}

impl AsRef<[u8]> for Message {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// A sequence of pseudorandom choices.
struct Choices(u64);

impl Choices {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = random(self.0);
        self.0 % bound
    }

    fn hex(&mut self, digits: usize) -> String {
        (0..digits).map(|_| format!("{:x}", self.below(16))).collect()
    }

    fn words(&mut self, count: usize, separator: &str) -> String {
        (0..count).map(|_| WORDS[self.below(WORDS.len() as u64) as usize]).collect::<Vec<_>>().join(separator)
    }
}

/// The object with this number. It is the same in every run.
pub(super) fn pod(number: u64) -> Bytes {
    let (mut shared, mut own) = (Choices(number % DEPLOYMENTS), Choices(DEPLOYMENTS + number));
    let app = format!("{}-{}", shared.words(2, "-").to_lowercase(), shared.hex(10));
    let (mut spec, mut status, mut managed) = (Message::default(), Message::default(), String::new());

    let variables = 14 + shared.below(16);
    for name in &CONTAINERS[..2 + shared.below(2) as usize] {
        let image = format!("registry.example.com/{app}/{name}@sha256:{}", shared.hex(64));
        let mut container = Message::pair(name, &image);
        managed += &format!(r#""k:{{\"name\":\"{name}\"}}":{{{MANAGED_FIELDS},"f:env":{{"#);
        for _ in 0..variables {
            let (variable, value) = (shared.words(3, "_"), shared.words(2, ".").to_lowercase());
            managed +=
                &format!(r#""k:{{\"name\":\"{variable}\"}}":{{".":{{}},"f:name":{{}},"f:value":{{}}}},"#);
            container = container.with(7, Message::pair(variable, format!("{value}:{}", shared.hex(8))));
        }
        spec = spec.with(2, container.with(13, "/dev/termination-log").with(14, "IfNotPresent"));
        let id = format!("containerd://{}", own.hex(64));
        status = status.with(8, Message::default().with(1, name).with(6, &image).with(8, id));
    }
    for condition in CONDITIONS {
        status = status.with(2, Message::pair(condition, "True").with(5, own.hex(8)));
    }

    let metadata = Message::pair(format!("{app}-{}", own.hex(5)), format!("{app}-"))
        .with(3, format!("team-{}", shared.below(20)))
        .with(5, own.hex(36))
        .with(11, Message::pair("app", &app))
        .with(12, Message::pair("checksum/config", shared.hex(64)))
        .with(17, Message::pair("kube-controller-manager", "Update").with(7, managed));
    let spec = spec.with(10, format!("node-{}", own.below(5000)));
    let status = status.with(1, "Running").with(6, format!("10.244.{}.{}", own.below(256), own.below(256)));
    let envelope = Message::pair(Message::pair("v1", "Pod"), Message::pair(metadata, spec).with(3, status));
    [b"k8s\0", envelope.as_ref()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_differ_and_have_the_size_of_real_ones() {
        let pods: std::collections::BTreeSet<Bytes> = (0..200).map(pod).collect();
        assert_eq!(pods.len(), 200);
        for pod in pods {
            assert!((5_000..14_000).contains(&pod.len()), "{} bytes", pod.len());
        }
    }
}
