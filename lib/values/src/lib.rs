//! Shows stored values as text, for the server and the tools.
//!
//! Any bytes can be shown as a string. It contains only printable characters, tabs and line feeds, so it is safe in a
//! terminal.
//! The work is linear in the size of the value, and the caller bounds the size of the text.
#![forbid(unsafe_code)]

mod diff;
mod json;
mod kubernetes;
mod protobuf;
#[cfg(test)]
mod tests;
mod text;

pub use diff::diff;
pub use json::printable_json;

use text::Text;

/// Kubernetes' name for the objects that hold credentials.
const SECRET_KIND: &str = "Secret";
const HEX_DUMP_LINE_BYTES: usize = 16;

/// What a value is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// UTF-8.
    Text,
    /// A JSON object or array.
    Json,
    /// An object of Kubernetes in protobuf.
    Kubernetes,
    /// Bytes that parse as a protobuf message. Without a schema, that is a guess.
    Protobuf,
    /// A value that Kubernetes has encrypted.
    Encrypted,
    /// Anything else.
    Binary,
}

impl Format {
    /// The name in responses and in the output of commands.
    pub fn name(self) -> &'static str {
        match self {
            Format::Text => "text",
            Format::Json => "json",
            Format::Kubernetes => "kubernetes",
            Format::Protobuf => "protobuf",
            Format::Encrypted => "encrypted",
            Format::Binary => "binary",
        }
    }
}

/// A value as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded {
    /// What the value is.
    pub format: Format,
    /// Lines of printable characters. It ends with a line feed only if the value is text that does.
    pub text: String,
    /// Whether the value is a secret of Kubernetes.
    pub is_secret: bool,
}

/// Decodes a value. A string above `text_bytes_max` is cut off, and ends with a line that says so.
pub fn decode(value: &[u8], text_bytes_max: usize) -> Decoded {
    let (mut out, mut is_secret) = (Text::new(text_bytes_max), false);
    let utf8 = std::str::from_utf8(value).ok();

    let format = if let Some(description) = kubernetes::describe_encrypted(value) {
        out.push(&description);
        Format::Encrypted
    } else if let Some(object) = kubernetes::Object::parse(value) {
        is_secret = object.kind == SECRET_KIND.as_bytes();
        object.write(&mut out);
        Format::Kubernetes
    } else if let Some(json) = utf8.filter(|text| json::is_document(text)) {
        is_secret = json::indent(json, &mut out) == Some(SECRET_KIND);
        Format::Json
    } else if !text::is_plain(value) && protobuf::is_message(value) {
        protobuf::write_message(value, &[], 0, &mut out);
        Format::Protobuf
    } else if let Some(text) = utf8 {
        out.push_escaped(text);
        Format::Text
    } else {
        hex_dump(value, &mut out);
        Format::Binary
    };
    Decoded { format, text: out.finish(), is_secret }
}

/// Writes lines like those of `hexdump -C`.
fn hex_dump(value: &[u8], out: &mut Text) {
    for (number, line) in value.chunks(HEX_DUMP_LINE_BYTES).enumerate() {
        if out.is_full() {
            return;
        }
        let hex: String = line.iter().map(|byte| format!(" {byte:02x}")).collect();
        let ascii = line.iter().map(|byte| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '.' });
        let (offset, width) = (number * HEX_DUMP_LINE_BYTES, 3 * HEX_DUMP_LINE_BYTES);
        out.begin_line(0);
        out.push(&format!("{offset:08x} {hex:width$}  |{}|", String::from_iter(ascii)));
    }
}
