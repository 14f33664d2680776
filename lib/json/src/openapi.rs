//! The OpenAPI description of the JSON gateway. Operations and definitions have the names of etcd's published one, so
//! that clients generated from either are the same.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::{Map, Value, json};
use trilith_proto::ETCD_VERSION;

use crate::schema::{self, Enum, Field, Kind, Message, Method, Schema};

/// The description of all methods, as JSON of OpenAPI 2.0.
pub fn openapi() -> &'static str {
    static DESCRIPTION: LazyLock<String> = LazyLock::new(|| describe(schema::get()).to_string());
    &DESCRIPTION
}

fn describe(schema: &Schema) -> Value {
    let paths: Map<String, Value> = schema
        .methods
        .iter()
        .map(|(path, method)| (path.clone(), json!({ "post": operation(schema, method) })))
        .collect();
    let messages =
        schema.messages.iter().map(|message| (message.definition.clone(), object(schema, message)));
    let enums = schema.enums.iter().map(|found| (found.definition.clone(), enumeration(found)));
    let definitions: BTreeMap<String, Value> = messages.chain(enums).chain(errors()).collect();

    json!({
        "swagger": "2.0",
        "info": { "title": "etcd", "version": ETCD_VERSION },
        "consumes": ["application/json"],
        "produces": ["application/json"],
        "paths": paths,
        "definitions": definitions,
        "securityDefinitions": { "ApiKey": { "type": "apiKey", "name": "Authorization", "in": "header" } },
        "security": [{ "ApiKey": [] }],
    })
}

/// The body of an error.
fn errors() -> [(String, Value); 2] {
    let status = json!({
        "type": "object",
        "properties": {
            "code": { "type": "integer", "format": "int32" },
            "message": { "type": "string" },
            "details": { "type": "array", "items": reference("protobufAny") },
        },
    });
    let any = json!({
        "type": "object",
        "properties": { "@type": { "type": "string" } },
        "additionalProperties": {},
    });
    [("googlerpcStatus".into(), status), ("protobufAny".into(), any)]
}

fn operation(schema: &Schema, method: &Method) -> Value {
    // "/etcdserverpb.KV/Range" is the method Range of the service KV.
    let (package, name) = method.path.rsplit_once('/').unwrap_or_default();
    let service = package.rsplit('.').next().unwrap_or_default();
    let binding = if method.binding == 1 { String::new() } else { method.binding.to_string() };

    let output = &schema.messages[method.output].definition;
    let (description, response) = if method.server_streams {
        let parts = json!({
            "type": "object",
            "properties": { "result": reference(output), "error": reference("googlerpcStatus") },
            "title": format!("Stream result of {output}"),
        });
        ("One object per line, for as long as the server sends", parts)
    } else {
        ("The response", reference(output))
    };

    let request = if method.client_streams { "Any number of requests" } else { "The request" };
    json!({
        "operationId": format!("{service}_{name}{binding}"),
        "responses": {
            "200": { "description": description, "schema": response },
            "default": { "description": "An error", "schema": reference("googlerpcStatus") },
        },
        "parameters": [{
            "name": "body",
            "description": request,
            "in": "body",
            "required": true,
            "schema": reference(&schema.messages[method.input].definition),
        }],
        "tags": [service],
    })
}

fn object(schema: &Schema, message: &Message) -> Value {
    let mut object = json!({ "type": "object" });
    if !message.fields.is_empty() {
        let properties = message.fields.iter().map(|field| (field.name.clone(), property(schema, field)));
        object["properties"] = properties.collect::<Map<String, Value>>().into();
    }
    object
}

fn property(schema: &Schema, field: &Field) -> Value {
    let value = match field.kind {
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => json!({ "type": "string", "format": "byte" }),
        Kind::Int32 => json!({ "type": "integer", "format": "int32" }),
        Kind::Uint32 => json!({ "type": "integer", "format": "int64" }),
        Kind::Int64 => json!({ "type": "string", "format": "int64" }),
        Kind::Uint64 => json!({ "type": "string", "format": "uint64" }),
        Kind::Double => json!({ "type": "number", "format": "double" }),
        Kind::Enum(index) => reference(&schema.enums[index].definition),
        Kind::Message(index) => reference(&schema.messages[index].definition),
    };
    if field.repeated { json!({ "type": "array", "items": value }) } else { value }
}

fn enumeration(found: &Enum) -> Value {
    let names: Vec<&str> = found.values.iter().map(|(_, name)| name.as_str()).collect();
    json!({ "type": "string", "enum": names, "default": names.first() })
}

fn reference(definition: &str) -> Value {
    json!({ "$ref": format!("#/definitions/{definition}") })
}
