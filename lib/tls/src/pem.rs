//! Decodes certificate and key files: DER, and PEM in UTF-8 or UTF-16, with or without a byte-order mark. Editors on
//! Windows save PEM files with a byte-order mark or in UTF-16.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

const BEGIN: &str = "-----BEGIN ";
pub(crate) const END: &str = "-----END ";
/// The dashes around the label of a block.
pub(crate) const DASHES: &str = "-----";
const LINE_ENDS: [char; 2] = ['\r', '\n'];
/// The most characters of a label that a message shows.
const LABEL_CHARS_MAX: usize = 32;

/// One object of a file, such as a certificate or a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    /// The PEM label, such as `CERTIFICATE`. Empty for a DER file.
    pub label: String,
    /// The decoded object, still encrypted if `encrypted` is set.
    pub der: Vec<u8>,
    /// Whether the object is encrypted with a passphrase.
    pub encrypted: bool,
}

/// The objects of a PEM file, or the single object of a DER file. Text outside of PEM blocks is ignored.
///
/// # Errors
/// A block is damaged or incomplete.
pub fn blocks(file: &[u8]) -> Result<Vec<Block>, String> {
    match intact_blocks(file) {
        (blocks, None) => Ok(blocks),
        (_, Some(damage)) => Err(damage),
    }
}

/// Like [`blocks`], but skips damaged blocks. Also returns the error of the first damaged one.
pub(crate) fn intact_blocks(file: &[u8]) -> (Vec<Block>, Option<String>) {
    collect_blocks(parts(file))
}

/// Like [`intact_blocks`], but a block whose markers were altered counts as damaged. etcd ignores such a block, so
/// operators disable a CA that way.
pub(crate) fn trusted_blocks(file: &[u8]) -> (Vec<Block>, Option<String>) {
    let mut parts = parts(file);
    for part in &mut parts {
        if let Content::Altered(block) = &part.content {
            part.content = Content::Damaged(altered(block));
        }
    }
    collect_blocks(parts)
}

/// Why an altered block is not used.
pub(crate) fn altered(block: &Block) -> String {
    format!(
        "the PEM block {} is not used: it has other text on its BEGIN or END line or in its body, or two labels \
         (repair or remove it)",
        printable_label(&block.label)
    )
}

fn collect_blocks(parts: Vec<Part>) -> (Vec<Block>, Option<String>) {
    let mut blocks = Vec::new();
    let mut damage = None;
    for part in parts {
        match part.content {
            Content::Block(block) | Content::Altered(block) => blocks.push(block),
            Content::Damaged(error) => drop(damage.get_or_insert(error)),
            Content::Text(_) => {}
        }
    }
    (blocks, damage)
}

/// A block of a file, or the text between two blocks.
pub(crate) struct Part {
    /// The number of its first line, from 1.
    pub(crate) line: usize,
    pub(crate) content: Content,
}

pub(crate) enum Content {
    Block(Block),
    /// A block with other text on its BEGIN or END line or in its body, or with two labels.
    Altered(Block),
    /// A block that cannot be decoded, with the reason.
    Damaged(String),
    Text(String),
}

/// Splits a file into parts that cover all of it.
pub(crate) fn parts(file: &[u8]) -> Vec<Part> {
    if is_der(file) {
        let block = Block { label: String::new(), der: file.to_vec(), encrypted: false };
        return vec![Part { line: 1, content: Content::Block(block) }];
    }

    let mut parts = Vec::new();
    let mut line = 1;
    let mut push = |content: Content, source: &str| {
        parts.push(Part { line, content });
        line += source.matches('\n').count();
    };

    let text = Encoding::of(file).decode(file);
    let mut pieces = split_at_blocks(&text).into_iter();
    let mut before = pieces.next().unwrap_or_default();
    push(Content::Text(before.to_owned()), before);
    for piece in pieces {
        let end = piece.find(END);
        let (source, rest) = piece.split_at(end.map_or(piece.len(), |at| at + END.len()));

        // The label of the END line belongs to the block.
        let label_bytes = rest.find(|c: char| c == '-' || c.is_control()).unwrap_or(rest.len());
        let (end_label, after) = rest.split_at(label_bytes);
        let after = after.trim_start_matches('-');

        let content = match block(source) {
            Ok(block) if block.label != end_label || has_annotation(&block, before, source, after) => {
                Content::Altered(block)
            }
            Ok(block) => Content::Block(block),
            Err(damage) => Content::Damaged(damage),
        };
        push(content, source);
        push(Content::Text(after.to_owned()), after);
        before = if end.is_some() { after } else { source };
    }
    parts
}

/// Whether someone has written in a block, or on its BEGIN or END line. Pasting and joining files leaves only white
/// space, quotes, byte-order marks or binary data around a block.
fn has_annotation(block: &Block, before: &str, source: &str, after: &str) -> bool {
    let is_writing = |text: &str| {
        let is_binary = text.contains(|c: char| c.is_ascii_control() && !c.is_whitespace());
        !is_binary && text.contains(|c: char| !c.is_whitespace() && !matches!(c, '"' | '\'' | '\u{feff}'))
    };

    // Text on the inner side of a marker is either base64 that pasting has joined to it, or a word that spoils it.
    let body = source.split_once(DASHES).map_or("", |(_, body)| body).trim_end_matches(END);
    let lines: Vec<&str> = body.split(LINE_ENDS).map(str::trim).collect();
    let shares_line = [lines.first(), lines.last()].into_iter().flatten().any(|line| !line.is_empty());

    // Headers follow the BEGIN line, and precede the base64.
    let is_header = |line: &&str| line.contains(':');
    let mut after_headers = lines.iter().skip(1).skip_while(|line| line.is_empty() || is_header(line));
    let has_stray_header = lines.first().is_some_and(is_header) || after_headers.any(is_header);

    (shares_line && !is_der(&block.der))
        || has_stray_header
        || before.rsplit(LINE_ENDS).next().is_some_and(is_writing)
        || after.split(LINE_ENDS).next().is_some_and(is_writing)
}

/// Splits a text at each BEGIN that is not commented out. Operators disable a CA that way, since etcd and OpenSSL
/// look for BEGIN only at the start of a line.
fn split_at_blocks(text: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    let mut piece_start = 0;
    let mut line_start = 0;
    for line in text.split_inclusive(LINE_ENDS) {
        if !is_comment(line) {
            for (at, _) in line.match_indices(BEGIN) {
                pieces.push(&text[piece_start..line_start + at]);
                piece_start = line_start + at + BEGIN.len();
            }
        }
        line_start += line.len();
    }
    pieces.push(&text[piece_start..]);
    pieces
}

pub(crate) fn is_comment(line: &str) -> bool {
    let line = line.trim_start_matches('\u{feff}').trim_start();
    ["#", "//", ";"].iter().any(|mark| line.starts_with(mark))
}

/// Parses a block. `text` begins with the label; anything after the block is ignored.
fn block(text: &str) -> Result<Block, String> {
    let parts = text.split_once(DASHES).and_then(|(label, rest)| Some((label, rest.split_once(END)?.0)));
    let Some((label, body)) = parts else {
        return Err("a PEM block in it has no end: the file is incomplete".to_owned());
    };
    // Only headers contain a colon: base64 does not use it.
    let (headers, data): (Vec<_>, Vec<_>) = body.split(LINE_ENDS).partition(|line| line.contains(':'));
    let data: String = data.into_iter().flat_map(str::split_whitespace).collect();
    let der = STANDARD
        .decode(data)
        .map_err(|error| format!("its PEM block {} is damaged: {error}", printable_label(label)))?;
    let encrypted = label.starts_with("ENCRYPTED ") || headers.iter().any(|line| line.contains("ENCRYPTED"));
    Ok(Block { label: label.to_owned(), der, encrypted })
}

/// A label for a message. If the dashes after a label are missing, it includes the body, which may be a key.
pub(crate) fn printable_label(label: &str) -> String {
    let first_line = label.lines().next().unwrap_or_default();
    first_line.chars().take(LABEL_CHARS_MAX).flat_map(char::escape_debug).collect()
}

/// The first private key of a file, in DER. The error text uses `path` in the command that decrypts the key.
///
/// # Errors
/// The file has no private key, or the key is encrypted.
pub fn private_key(file: &[u8], path: &Path) -> Result<Vec<u8>, String> {
    let is_key = |block: &Block| block.label.is_empty() || block.label.ends_with("PRIVATE KEY");
    let (blocks, damage) = intact_blocks(file);
    let Some(key) = blocks.into_iter().find(is_key) else {
        return Err(damage.unwrap_or_else(|| "there is no private key in it".to_owned()));
    };
    if key.encrypted {
        let path = path.display();
        return Err(format!(
            "the private key is encrypted; decrypt it with: openssl pkey -in {path} -out {path}.decrypted"
        ));
    }
    Ok(key.der)
}

/// Whether a file is a single ASN.1 sequence.
fn is_der(file: &[u8]) -> bool {
    match file {
        [0x30, length @ 0..=0x7f, content @ ..] => content.len() == usize::from(*length),
        [0x30, length @ 0x81..=0x84, rest @ ..] => {
            let parts = rest.split_at_checked(usize::from(length & 0x7f));
            parts.is_some_and(|(length, content)| {
                content.len() == length.iter().fold(0, |length, byte| length << 8 | usize::from(*byte))
            })
        }
        _ => false,
    }
}

/// The encoding of a PEM file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    pub(crate) const ALL: [Encoding; 3] = [Encoding::Utf8, Encoding::Utf16Le, Encoding::Utf16Be];

    /// The encoding that a file begins with. A UTF-8 byte-order mark needs no special case: it is text before the
    /// first block.
    pub(crate) fn of(file: &[u8]) -> Encoding {
        match file {
            [0xff, 0xfe, ..] | [b'-', 0, ..] => Encoding::Utf16Le,
            [0xfe, 0xff, ..] | [0, b'-', ..] => Encoding::Utf16Be,
            _ => Encoding::Utf8,
        }
    }

    fn decode(self, file: &[u8]) -> String {
        let utf16 = |unit: fn([u8; 2]) -> u16| {
            let units = file.as_chunks().0.iter().map(|pair| unit(*pair));
            char::decode_utf16(units).map(|char| char.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
        };
        match self {
            Encoding::Utf8 => String::from_utf8_lossy(file).into_owned(),
            Encoding::Utf16Le => utf16(u16::from_le_bytes),
            Encoding::Utf16Be => utf16(u16::from_be_bytes),
        }
    }

    pub(crate) fn encode(self, text: &str) -> Vec<u8> {
        match self {
            Encoding::Utf8 => text.as_bytes().to_vec(),
            Encoding::Utf16Le => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            Encoding::Utf16Be => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO_BLOCKS: &str = "text: -----\n-----BEGIN A-----\nAQID\n-----END A-----\n\
        -----BEGIN B C-----\nx: y\n\nBA==\n-----END B C-----\n";

    fn block(label: &str, der: &[u8]) -> Block {
        Block { label: label.to_owned(), der: der.to_vec(), encrypted: false }
    }

    #[test]
    fn text_in_any_encoding_has_the_same_blocks() {
        let two = [block("A", &[1, 2, 3]), block("B C", &[4])];
        let bom = format!("\u{feff}{TWO_BLOCKS}");
        let utf16 =
            |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
        let bare = &TWO_BLOCKS["text: -----\n".len()..];
        for file in [
            TWO_BLOCKS.as_bytes().to_vec(),
            bom.as_bytes().to_vec(),
            utf16(&bom, u16::to_le_bytes),
            utf16(&bom, u16::to_be_bytes),
            utf16(bare, u16::to_le_bytes),
            utf16(bare, u16::to_be_bytes),
            TWO_BLOCKS.replace('\n', "\r\n").into_bytes(),
            TWO_BLOCKS.replace('\n', "\r").into_bytes(),
            TWO_BLOCKS.replace('\n', "\n   ").into_bytes(),
            TWO_BLOCKS.replace("-----\n-----BEGIN", "----------BEGIN").into_bytes(),
        ] {
            assert_eq!(blocks(&file).unwrap(), two, "{:?}", String::from_utf8_lossy(&file));
        }
    }

    #[test]
    fn a_sequence_that_fills_the_file_is_der() {
        for der in [vec![0x30, 1, 5], [vec![0x30, 0x81, 200], vec![0; 200]].concat()] {
            assert_eq!(blocks(&der).unwrap(), [block("", &der)]);
            assert_eq!(blocks(&der[..der.len() - 1]).unwrap(), []);
        }
        assert_eq!(blocks(b"0").unwrap(), []);
        assert_eq!(blocks(&[0x30, 0x84, 1]).unwrap(), []);
    }

    #[test]
    fn damaged_blocks_are_named() {
        for (file, error) in [
            ("-----BEGIN A-----\nAQ", "a PEM block in it has no end"),
            ("-----BEGIN A", "a PEM block in it has no end"),
            ("-----BEGIN A-----\nAQ!D\n-----END A-----", "its PEM block A is damaged"),
        ] {
            assert!(blocks(file.as_bytes()).unwrap_err().starts_with(error), "{file}");
            // The intact blocks around it can still be used.
            let (intact, damage) = intact_blocks(format!("{TWO_BLOCKS}{file}\n{TWO_BLOCKS}").as_bytes());
            assert_eq!(intact.len(), 4, "{file}");
            assert!(damage.unwrap().starts_with(error), "{file}");
        }
    }

    #[test]
    fn encrypted_keys_come_with_the_command_that_decrypts_them() {
        let key = |text: &str| private_key(text.as_bytes(), Path::new("a.key"));
        let command =
            "the private key is encrypted; decrypt it with: openssl pkey -in a.key -out a.key.decrypted";
        let old = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n\
            AQID\n-----END RSA PRIVATE KEY-----\n";
        let new = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAQID\n-----END ENCRYPTED PRIVATE KEY-----\n";
        assert_eq!([key(old), key(new)], [Err(command.to_owned()), Err(command.to_owned())]);
        assert_eq!(key(TWO_BLOCKS), Err("there is no private key in it".to_owned()));
        let after_parameters =
            format!("{TWO_BLOCKS}-----BEGIN EC PRIVATE KEY-----\nAQID\n-----END EC PRIVATE KEY-----");
        assert_eq!(key(&after_parameters), Ok(vec![1, 2, 3]));
    }
}
