//! The values that Kubernetes' API server stores. All its kinds share an envelope and their metadata, so only these
//! have a schema here.

use trilith_gocompat::escape;

use crate::protobuf::Type::{Bool, MapEntry, Message, Scalar, Time};
use crate::protobuf::{Schema, bytes_field, is_message, write_message, write_string};
use crate::text::Text;

/// Precedes the envelope, a `runtime.Unknown`.
const PROTOBUF_PREFIX: &[u8] = b"k8s\0";
/// Precedes `PROVIDER:VERSION:KEY_NAME:` and the ciphertext.
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
/// The search for the end of the key's name stops after this many bytes.
const ENCRYPTED_HEADER_BYTES_MAX: usize = 256;

const OBJECT: Schema = &[(1, "metadata", Message(OBJECT_META))];

const OBJECT_META: Schema = &[
    (1, "name", Scalar),
    (2, "generateName", Scalar),
    (3, "namespace", Scalar),
    (4, "selfLink", Scalar),
    (5, "uid", Scalar),
    (6, "resourceVersion", Scalar),
    (7, "generation", Scalar),
    (8, "creationTimestamp", Time),
    (9, "deletionTimestamp", Time),
    (10, "deletionGracePeriodSeconds", Scalar),
    (11, "labels", MapEntry),
    (12, "annotations", MapEntry),
    (13, "ownerReferences", Message(OWNER_REFERENCE)),
    (14, "finalizers", Scalar),
    (15, "clusterName", Scalar),
    (17, "managedFields", Message(MANAGED_FIELDS_ENTRY)),
];

const OWNER_REFERENCE: Schema = &[
    (1, "kind", Scalar),
    (3, "name", Scalar),
    (4, "uid", Scalar),
    (5, "apiVersion", Scalar),
    (6, "controller", Bool),
    (7, "blockOwnerDeletion", Bool),
];

const MANAGED_FIELDS_ENTRY: Schema = &[
    (1, "manager", Scalar),
    (2, "operation", Scalar),
    (3, "apiVersion", Scalar),
    (4, "time", Time),
    (6, "fieldsType", Scalar),
    (7, "fieldsV1", Message(&[(1, "raw", Scalar)])),
    (8, "subresource", Scalar),
];

/// An object in protobuf.
#[derive(Debug)]
pub(crate) struct Object<'v> {
    api_version: &'v [u8],
    pub(crate) kind: &'v [u8],
    message: &'v [u8],
}

impl<'v> Object<'v> {
    /// None if the value is something else, or damaged.
    pub(crate) fn parse(value: &'v [u8]) -> Option<Object<'v>> {
        let envelope = value.strip_prefix(PROTOBUF_PREFIX).filter(|envelope| is_message(envelope))?;
        let type_meta = bytes_field(envelope, 1)?;
        let message = bytes_field(envelope, 2).filter(|message| is_message(message))?;
        Some(Object { api_version: bytes_field(type_meta, 1)?, kind: bytes_field(type_meta, 2)?, message })
    }

    pub(crate) fn write(&self, out: &mut Text) {
        write_string("apiVersion", self.api_version, 0, out);
        write_string("kind", self.kind, 0, out);
        write_message(self.message, OBJECT, 0, out);
    }
}

/// Names the provider and the key of an encrypted value. None for any other value.
pub(crate) fn describe_encrypted(value: &[u8]) -> Option<String> {
    let rest = value.strip_prefix(ENCRYPTED_PREFIX)?;
    let mut parts = rest[..rest.len().min(ENCRYPTED_HEADER_BYTES_MAX)].splitn(4, |byte| *byte == b':');
    let [provider, version, key, _ciphertext] = [parts.next()?, parts.next()?, parts.next()?, parts.next()?];
    let [provider, version, key] = [provider, version, key].map(escape);
    Some(format!("(encrypted by Kubernetes with {provider} {version}, key \"{key}\": {} bytes)", value.len()))
}
