//! The methods and gateway routes in the compiled descriptors, and their messages as the gateway's JSON.

use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, Value};
use serde_json::Value as Json;
use trilith_system::Result;

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(trilith_proto::DESCRIPTORS).expect("the build encoded them"));

pub(super) fn methods() -> Vec<MethodDescriptor> {
    DESCRIPTORS.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

/// Finds a method by a name such as `KV.Put`.
pub(super) fn method(name: &str) -> Result<MethodDescriptor> {
    let found = name.split_once('.').and_then(|(service, method)| {
        let service = DESCRIPTORS.services().find(|other| other.name() == service)?;
        service.methods().find(|other| other.name() == method)
    });
    found.ok_or_else(|| format!("the descriptors have no method {name}").into())
}

pub(super) fn grpc_path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

/// A method may have no route, or several.
pub(super) fn gateway_paths(method: &MethodDescriptor) -> Vec<String> {
    let options = method.options();
    let Some((_, rule)) = options.extensions().find(|(option, _)| option.full_name() == "google.api.http")
    else {
        return Vec::new();
    };
    let rule = value_to_json(rule);
    let rules = std::iter::once(&rule).chain(rule["additional_bindings"].as_array().into_iter().flatten());
    rules.filter_map(|rule| rule["post"].as_str().map(str::to_owned)).collect()
}

/// The JSON of a `bytes` field.
pub(super) fn base64(bytes: impl AsRef<[u8]>) -> Json {
    STANDARD.encode(bytes).into()
}

/// Reads an integer, which JSON omits if it is zero and quotes if it has 64 bits.
pub(super) fn integer(json: &Json) -> i128 {
    let quoted = json.as_str().and_then(|text| text.parse().ok());
    quoted.or_else(|| json.as_number()?.as_i128()).unwrap_or(0)
}

pub(super) fn from_json(descriptor: MessageDescriptor, json: &Json) -> Result<DynamicMessage> {
    let mut message = DynamicMessage::new(descriptor.clone());
    for (name, json) in json.as_object().ok_or("a message must be an object")? {
        let field = descriptor.get_field_by_name(name).ok_or_else(|| format!("there is no field {name}"))?;
        let convert = |json| value_from_json(field.kind(), json);
        let value = match json.as_array() {
            Some(list) => Value::List(list.iter().map(convert).collect::<Result<_>>()?),
            None => convert(json)?,
        };
        message.try_set_field(&field, value)?;
    }
    Ok(message)
}

fn value_from_json(kind: Kind, json: &Json) -> Result<Value> {
    let text = || json.as_str().ok_or("a string is missing");
    Ok(match kind {
        Kind::Message(descriptor) => Value::Message(from_json(descriptor, json)?),
        Kind::Bytes => Value::Bytes(STANDARD.decode(text()?)?.into()),
        Kind::String => Value::String(text()?.to_owned()),
        Kind::Bool => Value::Bool(json == true),
        Kind::Int64 => Value::I64(integer(json).try_into()?),
        Kind::Uint32 => Value::U32(integer(json).try_into()?),
        Kind::Uint64 => Value::U64(integer(json).try_into()?),
        Kind::Enum(values) => {
            Value::EnumNumber(values.get_value_by_name(text()?).ok_or("no such name")?.number())
        }
        other => return Err(format!("no request has a field of type {other:?}").into()),
    })
}

/// Unlike the gateway, writes enums as numbers.
pub(super) fn to_json(message: &DynamicMessage) -> Json {
    message.fields().map(|(field, value)| (field.name().to_owned(), value_to_json(value))).collect()
}

fn value_to_json(value: &Value) -> Json {
    match value {
        Value::Message(message) => to_json(message),
        Value::List(list) => list.iter().map(value_to_json).collect(),
        Value::Bytes(bytes) => base64(bytes),
        Value::String(text) => text.as_str().into(),
        Value::Bool(flag) => (*flag).into(),
        Value::I64(number) => number.to_string().into(),
        Value::U64(number) => number.to_string().into(),
        Value::I32(number) | Value::EnumNumber(number) => (*number).into(),
        Value::U32(number) => (*number).into(),
        Value::F32(_) | Value::F64(_) | Value::Map(_) => Json::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_methods_and_routes_are_found() {
        assert_eq!(methods().len(), 61);
        assert_eq!(methods().iter().flat_map(gateway_paths).count(), 60);
        let revoke = method("Lease.LeaseRevoke").unwrap();
        assert_eq!(grpc_path(&revoke), "/etcdserverpb.Lease/LeaseRevoke");
        assert_eq!(gateway_paths(&revoke), ["/v3/lease/revoke", "/v3/kv/lease/revoke"]);
    }
}
