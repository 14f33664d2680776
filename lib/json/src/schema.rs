//! The gateway's methods and message types, built from the compiled protobuf descriptors.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use prost::Message as _;

use crate::descriptor::{self, DescriptorSet};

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
        let set =
            DescriptorSet::decode(trilith_proto::DESCRIPTORS).expect("the build encoded the descriptors");
        Builder::new(&set).build(&set)
    });
    &SCHEMA
}

struct Builder<'d> {
    /// All types by their full name, which begins with a dot.
    types: HashMap<String, Type<'d>>,
    /// The types already added to the schema.
    known: HashMap<String, Kind>,
    schema: Schema,
}

enum Type<'d> {
    Message(&'d descriptor::Message),
    Enum(&'d descriptor::Enum),
}

impl<'d> Builder<'d> {
    fn new(set: &'d DescriptorSet) -> Builder<'d> {
        let mut types = HashMap::new();
        for file in &set.file {
            add_types(&format!(".{}", file.package), &file.message_type, &file.enum_type, &mut types);
        }
        Builder { types, known: HashMap::new(), schema: Schema::default() }
    }

    fn build(mut self, set: &DescriptorSet) -> Schema {
        for file in &set.file {
            for service in &file.service {
                for method in &service.method {
                    self.method(&format!("/{}.{}/{}", file.package, service.name, method.name), method);
                }
            }
        }
        self.schema
    }

    fn method(&mut self, path: &str, method: &descriptor::Method) {
        let Some(http) = method.options.as_ref().and_then(|options| options.http.as_ref()) else { return };
        let found = Method {
            path: path.to_owned(),
            client_streams: method.client_streaming,
            server_streams: method.server_streaming,
            input: self.message(&method.input_type),
            output: self.message(&method.output_type),
            binding: 1,
        };
        for (index, rule) in std::iter::once(http).chain(&http.additional_bindings).enumerate() {
            self.schema.methods.insert(rule.post.clone(), Method { binding: index + 1, ..found.clone() });
        }
    }

    fn message(&mut self, name: &str) -> usize {
        match self.type_of(name) {
            Kind::Message(index) => index,
            _ => unreachable!("{name} is the input or output of a method, so it is a message"),
        }
    }

    /// Adds a type to the schema, and recursively the types of its fields.
    fn type_of(&mut self, name: &str) -> Kind {
        if let Some(kind) = self.known.get(name) {
            return *kind;
        }

        let definition = self.definition(name);
        match self.types[name] {
            Type::Enum(found) => {
                let values = found.value.iter().map(|value| (value.number, value.name.clone())).collect();
                self.schema.enums.push(Enum { definition, values });
                let kind = Kind::Enum(self.schema.enums.len() - 1);
                self.known.insert(name.to_owned(), kind);
                kind
            }
            Type::Message(found) => {
                let index = self.schema.messages.len();
                // Register the type before its fields: transactions are recursive.
                self.known.insert(name.to_owned(), Kind::Message(index));
                self.schema.messages.push(Message::default());

                let mut fields: Vec<Field> = found.field.iter().map(|field| self.field(field)).collect();
                fields.sort_by_key(|field| field.number);
                assert!(fields.len() <= 64, "{name} has too many fields for a set of 64 bits");
                let oneofs = found.oneof_decl.iter().map(|o| format!("{}.{}", &name[1..], o.name)).collect();
                self.schema.messages[index] = Message { definition, fields, oneofs };
                Kind::Message(index)
            }
        }
    }

    fn field(&mut self, field: &descriptor::Field) -> Field {
        let kind = match field.r#type {
            descriptor::INT64 => Kind::Int64,
            descriptor::UINT64 => Kind::Uint64,
            descriptor::INT32 => Kind::Int32,
            descriptor::DOUBLE => Kind::Double,
            descriptor::BOOL => Kind::Bool,
            descriptor::STRING => Kind::String,
            descriptor::BYTES => Kind::Bytes,
            descriptor::UINT32 => Kind::Uint32,
            descriptor::MESSAGE | descriptor::ENUM => self.type_of(&field.type_name),
            other => panic!("the transcoder has no rules for type {other} of {}", field.name),
        };
        assert!(
            kind != Kind::Double || field.label != descriptor::REPEATED,
            "{} is a list of doubles",
            field.name
        );
        Field {
            number: field.number,
            name: field.name.clone(),
            json_name: field.json_name.clone(),
            kind,
            repeated: field.label == descriptor::REPEATED,
            oneof: field.oneof_index.map(|index| index as usize),
        }
    }

    /// Returns a type's name in etcd's OpenAPI description: the shortest unique suffix of its full name, plus one more
    /// component.
    fn definition(&self, name: &str) -> String {
        let parts: Vec<&str> = name[1..].split('.').collect();
        let begin = (0..parts.len()).rev().find(|begin| {
            let end = format!(".{}", parts[*begin..].join("."));
            self.types.keys().filter(|other| other.ends_with(&end)).count() == 1
        });
        parts[begin.unwrap_or(0).saturating_sub(1)..].concat()
    }
}

/// Adds the types of a package or of a message.
fn add_types<'d>(
    scope: &str,
    messages: &'d [descriptor::Message],
    enums: &'d [descriptor::Enum],
    types: &mut HashMap<String, Type<'d>>,
) {
    for found in enums {
        types.insert(format!("{scope}.{}", found.name), Type::Enum(found));
    }
    for found in messages {
        let name = format!("{scope}.{}", found.name);
        add_types(&name, &found.nested_type, &found.enum_type, types);
        types.insert(name, Type::Message(found));
    }
}
