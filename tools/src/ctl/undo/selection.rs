//! The keys that `undo` copies: those that match its arguments, or those of a Kubernetes namespace.

use bytes::Bytes;
use trilith_gocompat::pflag::FlagSet;

use crate::exit::Failure;
use crate::key_pattern::KeyPatterns;
use crate::key_range::prefix_range;

pub(super) enum Selection {
    Patterns(KeyPatterns),
    /// A namespace and its objects. The prefix begins and ends with a slash.
    Namespace {
        prefix: String,
        name: String,
    },
}

impl Selection {
    pub(super) fn new(args: &[Vec<u8>], flags: &FlagSet) -> Result<Selection, Failure> {
        if !flags.changed("kubernetes-namespace") {
            if flags.changed("kubernetes-prefix") {
                return Err(Failure::bad_args("--kubernetes-prefix needs --kubernetes-namespace"));
            }
            return KeyPatterns::new(args, flags.bool("prefix")).map(Selection::Patterns);
        }
        if !args.is_empty() || flags.bool("prefix") {
            return Err(Failure::bad_args("give either keys or --kubernetes-namespace, not both"));
        }

        let name = flags.string("kubernetes-namespace").to_owned();
        let is_valid =
            !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        if !is_valid || flags.inputs("kubernetes-namespace").len() > 1 {
            return Err(Failure::bad_args(
                "--kubernetes-namespace takes the name of one namespace: lowercase letters, digits and '-'",
            ));
        }
        let prefix = format!("/{}/", flags.string("kubernetes-prefix").trim_matches('/')).replace("//", "/");
        Ok(Selection::Namespace { prefix, name })
    }

    /// Ascending, disjoint ranges that contain all selected keys, in etcd's encoding.
    pub(super) fn ranges(&self) -> Vec<(Bytes, Bytes)> {
        match self {
            Selection::Patterns(patterns) => patterns.ranges(),
            Selection::Namespace { prefix, .. } => vec![prefix_range(Bytes::from(prefix.clone()))],
        }
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        match self {
            Selection::Patterns(patterns) => patterns.matches(key),
            Selection::Namespace { prefix, name } => {
                key.strip_prefix(prefix.as_bytes()).and_then(namespace_of) == Some(name.as_bytes())
            }
        }
    }
}

/// The namespace of a key below the API server's prefix. The value cannot tell, because it may be encrypted.
///
/// A key is `RESOURCE/[NAMESPACE/]NAME`, and no name has a slash. `RESOURCE` has two parts if the first is `services`
/// or an API group. The group of a custom resource must have a dot, which no name of a resource has.
fn namespace_of(path: &[u8]) -> Option<&[u8]> {
    let has_two_parts = |first: &[u8]| first == b"services" || first.contains(&b'.');
    let parts: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
    match parts[..] {
        [b"namespaces", name] => Some(name),
        [first, namespace, _] if !has_two_parts(first) => Some(namespace),
        [first, _, namespace, _] if has_two_parts(first) => Some(namespace),
        _ => None,
    }
}
