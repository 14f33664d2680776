//! The gateway's methods and message types, built from the compiled protobuf descriptors.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use prost_reflect::{
    DescriptorPool, DynamicMessage, EnumDescriptor, FieldDescriptor, MessageDescriptor, MethodDescriptor,
};

/// Everything that the transcoder knows of etcd's messages.
#[derive(Debug, Default)]
pub(crate) struct Schema {
    pub(crate) messages: Vec<Message>,
    pub(crate) enums: Vec<Enum>,
    /// By HTTP path.
    pub(crate) methods: BTreeMap<String, Method>,
}

/// A gRPC method with an HTTP binding.
#[derive(Debug, Clone)]
pub struct Method {
    /// The gRPC path, such as `/etcdserverpb.KV/Range`.
    pub path: String,
    /// The client sends any number of messages.
    pub client_streams: bool,
    /// The server sends any number of messages.
    pub server_streams: bool,
    /// The request's type, in [`Schema::messages`].
    pub(crate) input: usize,
    /// The response's type.
    pub(crate) output: usize,
    /// The 1-based number of this HTTP binding among the method's bindings.
    pub(crate) binding: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Message {
    /// Name of its definition in OpenAPI.
    pub(crate) definition: String,
    /// At most 64, ascending by number, which is also the order in which etcd declares them and writes them as JSON.
    pub(crate) fields: Vec<Field>,
    /// Full names.
    pub(crate) oneofs: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) number: u32,
    /// As declared, such as `range_end`; this is the name in responses.
    pub(crate) name: String,
    /// In camel case, such as `rangeEnd`.
    pub(crate) json_name: String,
    pub(crate) kind: Kind,
    pub(crate) repeated: bool,
    /// Position in [`Message::oneofs`]. Such a field is sent even if it has its default value.
    pub(crate) oneof: Option<usize>,
}

/// Type of a field. The services use no others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Double,
    String,
    Bytes,
    /// Position in [`Schema::enums`].
    Enum(usize),
    /// Position in [`Schema::messages`].
    Message(usize),
}

#[derive(Debug, Default)]
pub(crate) struct Enum {
    /// Name of its definition in OpenAPI.
    pub(crate) definition: String,
    pub(crate) values: Vec<(i32, String)>,
}

impl Kind {
    /// The protobuf type name.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Bool => "bool",
            Kind::Int32 => "int32",
            Kind::Int64 => "int64",
            Kind::Uint32 => "uint32",
            Kind::Uint64 => "uint64",
            Kind::Double => "double",
            Kind::String => "string",
            Kind::Bytes => "bytes",
            Kind::Enum(_) => "enum",
            Kind::Message(_) => "message",
        }
    }
}

impl Message {
    /// The position of a field by either of its names.
    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.fields.iter().position(|field| field.name == name || field.json_name == name)
    }
}

/// Returns the schema, building it on first use.
pub(crate) fn get() -> &'static Schema {
    static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
        let pool =
            DescriptorPool::decode(trilith_proto::DESCRIPTORS).expect("the build encoded the descriptors");
        let messages = pool.all_messages().map(|message| format!(".{}", message.full_name()));
        let names = messages.chain(pool.all_enums().map(|each| format!(".{}", each.full_name()))).collect();

        let mut builder = Builder { names, known: HashMap::new(), schema: Schema::default() };
        for service in pool.services() {
            service.methods().for_each(|method| builder.method(&method));
        }
        builder.schema
    });
    &SCHEMA
}

struct Builder {
    /// The full names of all types, each after a dot.
    names: Vec<String>,
    /// The positions of the types already added to the schema.
    known: HashMap<String, usize>,
    schema: Schema,
}

impl Builder {
    fn method(&mut self, method: &MethodDescriptor) {
        let options = method.options();
        let http = options.extensions().find(|(option, _)| option.full_name() == "google.api.http");
        let Some(paths) = http.and_then(|(_, rule)| http_paths(rule.as_message()?)) else { return };
        let found = Method {
            path: format!("/{}/{}", method.parent_service().full_name(), method.name()),
            client_streams: method.is_client_streaming(),
            server_streams: method.is_server_streaming(),
            input: self.message(&method.input()),
            output: self.message(&method.output()),
            binding: 1,
        };
        for (index, path) in paths.into_iter().enumerate() {
            self.schema.methods.insert(path, Method { binding: index + 1, ..found.clone() });
        }
    }

    /// Adds a message to the schema, and recursively the types of its fields.
    fn message(&mut self, message: &MessageDescriptor) -> usize {
        let (name, index) = (message.full_name(), self.schema.messages.len());
        if let Some(known) = self.known.get(name) {
            return *known;
        }

        // Register the type before its fields: transactions are recursive.
        self.known.insert(name.to_owned(), index);
        self.schema.messages.push(Message::default());

        let mut fields: Vec<Field> = message.fields().map(|field| self.field(&field)).collect();
        fields.sort_by_key(|field| field.number);
        assert!(fields.len() <= 64, "{name} has too many fields for a set of 64 bits");
        let oneofs = message.oneofs().map(|oneof| oneof.full_name().to_owned()).collect();
        self.schema.messages[index] = Message { definition: self.definition(name), fields, oneofs };
        index
    }

    fn enumeration(&mut self, found: &EnumDescriptor) -> usize {
        let definition = self.definition(found.full_name());
        *self.known.entry(found.full_name().to_owned()).or_insert_with(|| {
            let values = found.values().map(|value| (value.number(), value.name().to_owned())).collect();
            self.schema.enums.push(Enum { definition, values });
            self.schema.enums.len() - 1
        })
    }

    fn field(&mut self, field: &FieldDescriptor) -> Field {
        use prost_reflect::Kind as Declared;
        let kind = match field.kind() {
            Declared::Int64 => Kind::Int64,
            Declared::Uint64 => Kind::Uint64,
            Declared::Int32 => Kind::Int32,
            Declared::Double if !field.is_list() => Kind::Double,
            Declared::Bool => Kind::Bool,
            Declared::String => Kind::String,
            Declared::Bytes => Kind::Bytes,
            Declared::Uint32 => Kind::Uint32,
            Declared::Message(message) if !field.is_map() => Kind::Message(self.message(&message)),
            Declared::Enum(found) => Kind::Enum(self.enumeration(&found)),
            _ => panic!("the transcoder has no rules for the type of {}", field.name()),
        };
        Field {
            number: field.number(),
            name: field.name().to_owned(),
            json_name: field.json_name().to_owned(),
            kind,
            repeated: field.is_list(),
            oneof: field.field_descriptor_proto().oneof_index.map(|index| index as usize),
        }
    }

    /// Returns a type's name in etcd's OpenAPI description: the shortest unique suffix of its full name, plus one more
    /// component.
    fn definition(&self, name: &str) -> String {
        let parts: Vec<&str> = name.split('.').collect();
        let begin = (0..parts.len()).rev().find(|begin| {
            let end = format!(".{}", parts[*begin..].join("."));
            self.names.iter().filter(|other| other.ends_with(&end)).count() == 1
        });
        parts[begin.unwrap_or(0).saturating_sub(1)..].concat()
    }
}

/// The paths of a `google.api.HttpRule`, beginning with its own.
fn http_paths(rule: &DynamicMessage) -> Option<Vec<String>> {
    let mut paths = vec![rule.get_field_by_name("post")?.as_str()?.to_owned()];
    for other in rule.get_field_by_name("additional_bindings")?.as_list()? {
        paths.extend(http_paths(other.as_message()?)?);
    }
    Some(paths)
}
