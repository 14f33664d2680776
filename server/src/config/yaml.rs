//! Parses YAML into a tree of values with line numbers. JSON is valid YAML, so it is accepted as well.
//!
//! A scalar keeps its spelling, because its key decides its type. [`boolean`] and [`integer`] read it like etcd's
//! parser, which follows YAML 1.1: `yes` is true, and `010` is 8. Only the first document counts. Nesting and size are
//! bounded, including values that aliases repeat.

mod lenient;

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use saphyr_parser::{Event, Parser, ScalarStyle, StrInput, Tag};
pub(super) use trilith_gocompat::size::parse_whole_number as integer;

/// Deepest nesting of lists and sections.
const DEPTH_MAX: usize = 64;
/// Largest size of a document in memory: its bytes of text plus its number of values. Only aliases can make that
/// larger than the file.
const SIZE_MAX: usize = 2 << 20;

const REST_WARNING: &str = "only the first document counts: what begins here has no effect";
const TAB_ERROR: &str = "YAML does not allow tabs in the indentation: use spaces";
const MERGE_ERROR: &str = "<< must have the alias of a section as its value, or a list of them";

/// An error or a warning about a line. Line numbers start at 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Diagnostic {
    pub line: usize,
    pub text: String,
}

/// Keys with their values.
pub(super) type Section = BTreeMap<String, Node>;

/// A value with its line number: that of its key, or its own in a list.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Node {
    pub line: usize,
    pub value: Value,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Null,
    /// A string, number or boolean, as it is spelled in the file.
    Scalar(String),
    List(Vec<Node>),
    Section(Section),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Null => f.write_str("an empty value"),
            Value::Scalar(text) => write!(f, "{text:?}"),
            Value::List(_) => f.write_str("a list"),
            Value::Section(_) => f.write_str("a section"),
        }
    }
}

/// Parses the first document. Returns its root and warnings.
pub(super) fn read(text: &str) -> Result<(Node, Vec<Diagnostic>), Diagnostic> {
    let text = &*lenient::rewrite(text);
    if let Some(end) = lenient::json_before_text(text) {
        let (root, mut warnings) = read_first(&text[..end])?;
        let rest = text.len() - text[end..].trim_start().len();
        warnings
            .push(Diagnostic { line: 1 + text[..rest].matches('\n').count(), text: REST_WARNING.to_owned() });
        return Ok((root, warnings));
    }

    read_first(text).map_err(|diagnostic| {
        // The parser reports the line before the one with the tab.
        let mut lines = text.lines().enumerate().skip(diagnostic.line.saturating_sub(1));
        let is_indented = |line: &str| line.trim_start_matches(' ').starts_with('\t');
        match lines.find(|(_, line)| diagnostic.text.contains("tab") && is_indented(line)) {
            Some((at, _)) => Diagnostic { line: at + 1, text: TAB_ERROR.to_owned() },
            None => diagnostic,
        }
    })
}

fn read_first(text: &str) -> Result<(Node, Vec<Diagnostic>), Diagnostic> {
    let mut reader = Reader {
        parser: Parser::new_from_str(text),
        anchors: BTreeMap::new(),
        size: 0,
        warnings: Vec::new(),
    };

    let root = loop {
        match reader.next()? {
            (Event::StreamStart | Event::DocumentStart(_), _) => {}
            (Event::StreamEnd, line) => break Node { line, value: Value::Null },
            (event, line) => break Node { line, value: reader.value(event, line, 0)? },
        }
    };

    let rest = reader.next().and_then(|_| reader.next());
    let line = match rest {
        Ok((Event::StreamEnd, _)) => return Ok((root, reader.warnings)),
        Ok((_, line)) | Err(Diagnostic { line, .. }) => line,
    };
    reader.warn(line, REST_WARNING.to_owned());
    Ok((root, reader.warnings))
}

struct Reader<'t> {
    parser: Parser<'t, StrInput<'t>>,
    /// Values that aliases may refer to, with their sizes.
    anchors: BTreeMap<usize, (Value, usize)>,
    size: usize,
    warnings: Vec<Diagnostic>,
}

impl<'t> Reader<'t> {
    /// The next event and its line.
    fn next(&mut self) -> Result<(Event<'t>, usize), Diagnostic> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => Ok((event, span.start.line())),
            Some(Err(error)) => {
                let text = match error.info() {
                    "simple key expect ':'" => "the key above needs a ':' and a space after it",
                    "invalid indentation in quoted scalar" => "the quote is never closed",
                    other => other,
                };
                Err(Diagnostic { line: error.marker().line(), text: format!("not valid YAML: {text}") })
            }
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    fn value(&mut self, event: Event<'t>, line: usize, depth: usize) -> Result<Value, Diagnostic> {
        if depth > DEPTH_MAX {
            let text = format!("more than {DEPTH_MAX} lists and sections are nested");
            return Err(Diagnostic { line, text });
        }

        let before = self.size;
        self.grow(1, line)?;
        let (anchor, value) = match event {
            Event::Alias(anchor) => return self.repeat(anchor, line),
            Event::Scalar(text, style, anchor, tag) => {
                self.grow(text.len(), line)?;
                (anchor, scalar(&text, style, tag.as_deref()).map_err(|text| Diagnostic { line, text })?)
            }
            Event::SequenceStart(anchor, _) => {
                let mut list = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => break (anchor, Value::List(list)),
                        (event, line) => {
                            list.push(Node { line, value: self.value(event, line, depth + 1)? });
                        }
                    }
                }
            }
            Event::MappingStart(anchor, _) => (anchor, Value::Section(self.section(line, depth)?)),
            other => return Err(Diagnostic { line, text: format!("unexpected {other:?}") }),
        };

        if anchor > 0 {
            let size = self.size - before;
            self.grow(size, line)?;
            self.anchors.insert(anchor, (value.clone(), size));
        }
        Ok(value)
    }

    /// Adds to the document's size in memory, and fails if it becomes too large.
    fn grow(&mut self, size: usize, line: usize) -> Result<(), Diagnostic> {
        self.size += size;
        if self.size <= SIZE_MAX {
            return Ok(());
        }
        Err(Diagnostic { line, text: "the aliases up to here repeat too much text".to_owned() })
    }

    /// Copies the value that an alias refers to.
    fn repeat(&mut self, anchor: usize, line: usize) -> Result<Value, Diagnostic> {
        let Some(&(_, size)) = self.anchors.get(&anchor) else {
            return Err(Diagnostic { line, text: "the value of an anchor contains itself".to_owned() });
        };
        self.grow(size, line)?;
        Ok(self.anchors[&anchor].0.clone())
    }

    /// Parses the section that begins at line `begin`. The last of equal keys takes precedence.
    fn section(&mut self, begin: usize, depth: usize) -> Result<Section, Diagnostic> {
        let mut section = Section::new();
        loop {
            let (key, line, is_plain) = match self.next()? {
                (Event::MappingEnd, _) => return Ok(section),
                (Event::Scalar(text, style, ..), line) => {
                    (text.into_owned(), line, style == ScalarStyle::Plain)
                }
                (_, line) => return Err(Diagnostic { line, text: "a key must be text".to_owned() }),
            };

            let (event, value_line) = self.next()?;
            let value = self.value(event, value_line, depth + 1)?;
            if is_plain && key == "<<" {
                merge(&mut section, value).map_err(|text| Diagnostic { line, text })?;
                continue;
            }

            let text = format!("{key:?} is set again: only the last value counts");
            // Replacing a merged value needs no warning. Merged values come from lines above the section.
            if section.insert(key, Node { line, value }).is_some_and(|replaced| replaced.line >= begin) {
                self.warn(line, text);
            }
        }
    }

    fn warn(&mut self, line: usize, text: String) {
        self.warnings.push(Diagnostic { line, text });
    }
}

/// Adds the keys of another section, or of several, where the first one takes precedence.
fn merge(section: &mut Section, value: Value) -> Result<(), String> {
    match value {
        Value::Section(other) => section.extend(other),
        Value::List(others) => {
            for other in others.into_iter().rev() {
                let Value::Section(other) = other.value else { return Err(MERGE_ERROR.to_owned()) };
                section.extend(other);
            }
        }
        _ => return Err(MERGE_ERROR.to_owned()),
    }
    Ok(())
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, String> {
    let may_be_null = match tag {
        None => style == ScalarStyle::Plain,
        Some(tag) if !tag.is_yaml_core_schema() => false,
        Some(tag) if tag.suffix == "binary" => return binary(text).map(Value::Scalar),
        Some(tag) => tag.suffix != "str",
    };
    let is_null = may_be_null && ["", "~", "null", "Null", "NULL"].contains(&text);
    Ok(if is_null { Value::Null } else { Value::Scalar(text.to_owned()) })
}

fn binary(text: &str) -> Result<String, String> {
    let digits: String = text.split_whitespace().collect();
    let bytes = base64::engine::general_purpose::STANDARD.decode(digits).ok();
    let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    text.ok_or_else(|| "a !!binary value must be UTF-8 text in base64".to_owned())
}

/// Parses YAML's words for true and false.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => Some(true),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        read(text).unwrap_or_else(|diagnostic| panic!("{text:?}: {diagnostic:?}")).0.value
    }

    fn text(text: &str) -> Value {
        Value::Scalar(text.to_owned())
    }

    /// The document's section on one line, and the warnings.
    fn shown(yaml: &str) -> (String, Vec<Diagnostic>) {
        let (root, warnings) = read(yaml).unwrap_or_else(|diagnostic| panic!("{yaml:?}: {diagnostic:?}"));
        let Value::Section(section) = root.value else { panic!("{yaml:?}") };
        let values = section.into_iter().map(|(key, node)| format!("{key}: {}", node.value));
        (values.collect::<Vec<_>>().join(", "), warnings)
    }

    /// The expected values are those that go-yaml 2 parses from the same texts.
    #[test]
    fn plain_text_is_resolved_as_etcd_does() {
        for (yaml, expected) in [
            ("", Value::Null),
            ("~", Value::Null),
            ("''", text("")),
            ("!!str null", text("null")),
            ("010", text("010")),
            ("!!binary aGk=", text("hi")),
            ("-", Value::List(vec![Node { line: 1, value: Value::Null }])),
        ] {
            assert_eq!(value(yaml), expected, "{yaml}");
        }
        assert_eq!(["y", "Off", "oN"].map(boolean), [Some(true), Some(false), None]);
        for (text, number) in [
            ("0", 0),
            ("010", 8),
            ("08", 8),
            ("0x1F", 31),
            ("0b11", 3),
            ("1_000", 1000),
            ("-5", -5),
            ("+5", 5),
            ("18446744073709551615", u64::MAX.into()),
            ("5e9", 5_000_000_000),
            ("1.0", 1),
        ] {
            assert_eq!(integer(text), Some(number), "{text}");
        }
        for text in ["", "1.5", "3.5.1", "10.0.0.1", "2024-01-01", "12:30", "5s", "+inf", "-nan"] {
            assert_eq!(integer(text), None, "{text}");
        }
    }

    #[test]
    fn forms_that_only_libyaml_allows_are_read() {
        for (yaml, strict) in [
            ("é: 'é'#c\nb: \"d\"#e", "é: 'é' #c\nb: d"),
            ("a: [\n\tb,\n\t'c'\n]", "a: [\n b,\n c]"),
            ("a: [b]#c\nd: {e: f}#g", "a: [b]\nd: {e: f}"),
            ("a: [\nb,\n'c', # d\n]\ne: f", "a: [\n b,\n c,\n ]\ne: f"),
            ("a:\r\n  b: {\r\nc: [\r\n d\r\n]\r\n}\r\n", "a:\n  b: {\n    c: [\n     d\n    ]\n    }\n"),
            ("a: 'b''s,\nc\n\nd'#e\nf: g", "a: \"b's, c\\nd\"\n\n\n\nf: g"),
            ("a:\n  b: \"c\\\"\\\nd\n e\"", "a:\n  b: 'c\"d e'"),
            ("a: |\n  'b'#c\nd: 'e'#f", "a: \"'b'#c\\n\"\n\nd: e"),
        ] {
            assert_eq!(read(yaml), Ok((Node { line: 1, value: value(strict) }, vec![])), "{yaml}");
        }
        for (rest, line) in [("}", 1), (" text", 1), (",\n", 1), ("\n\n@text", 3), ("\n{\"b\": 1}", 2)] {
            let warning = Diagnostic { line, text: REST_WARNING.to_owned() };
            assert_eq!(
                shown(&format!("{{\"a\": 1}}{rest}")),
                ("a: \"1\"".to_owned(), vec![warning]),
                "{rest}"
            );
        }
        assert_eq!(shown("{\"a\": 1} # b\n").1, []);
    }

    #[test]
    fn anchors_and_merged_sections() {
        let yaml = "a: &a {x: 1, y: 2}\nb:\n  <<: *a\n  y: 3\n";
        let Value::Section(mut section) = value(yaml) else { panic!() };
        let Value::Section(b) = section.remove("b").unwrap().value else { panic!() };
        assert_eq!((&b["x"].value, &b["y"].value), (&text("1"), &text("3")));
        assert_eq!(read(yaml).unwrap().1, []);
        let merged = r#"a: "1", b: "1", c: "2", d: "3""#.to_owned();
        assert_eq!(shown("<<: [{a: 1, b: 1}, {b: 2, c: 2}]\nd: 3"), (merged, vec![]));
        assert_eq!(read("a: &a [*a]").unwrap_err().text, "the value of an anchor contains itself");
        assert_eq!(read("<<: 5").unwrap_err().text, MERGE_ERROR);
    }

    #[test]
    fn the_last_duplicate_key_and_the_first_document_win() {
        let warning = |text: &str| vec![Diagnostic { line: 3, text: text.to_owned() }];
        let again = warning("\"a\" is set again: only the last value counts");
        assert_eq!(shown("a: x\nb: c\na: z\n"), ("a: \"z\", b: \"c\"".to_owned(), again));
        let second = warning("only the first document counts: what begins here has no effect");
        assert_eq!(shown("---\na: x\n---\na: y\n"), ("a: \"x\"".to_owned(), second));
        assert_eq!(shown("a: x\n...\n"), ("a: \"x\"".to_owned(), vec![]));
    }

    #[test]
    fn mistakes_are_reported_with_their_line() {
        let no_colon = "not valid YAML: the key above needs a ':' and a space after it";
        for (yaml, line, error) in [
            ("a: b\n\tc: d", 2, TAB_ERROR),
            ("a:\n  b: c\n\n\td: e", 4, TAB_ERROR),
            ("a:\n\tb: c", 2, TAB_ERROR),
            ("a: b\nc:d\ne: f", 3, no_colon),
            ("a: b\nc\n", 3, no_colon),
            ("a: b\nc: 'd\ne: 'f'", 2, "not valid YAML: the quote is never closed"),
            ("a: \"b\nc: d\n", 1, "not valid YAML: the quote is never closed"),
            ("a: !!binary /w==", 1, "a !!binary value must be UTF-8 text in base64"),
            ("a: b: c", 1, "not valid YAML: mapping values are not allowed in this context"),
        ] {
            assert_eq!(read(yaml).unwrap_err(), Diagnostic { line, text: error.to_owned() }, "{yaml}");
        }
    }

    #[test]
    fn depth_and_size_are_bounded() {
        assert!(read(&"[".repeat(1 << 20)).is_err() && read(&"- ".repeat(1 << 19)).is_err());
        let diagnostic = read(&"[".repeat(100)).unwrap_err();
        assert_eq!(diagnostic.text, "more than 64 lists and sections are nested");
        let mut laughs = "a0: &a0 [lol, lol, lol, lol, lol, lol, lol, lol, lol, lol]\n".to_owned();
        for level in 1..10 {
            let repeated = vec![format!("*a{}", level - 1); 10].join(", ");
            laughs += &format!("a{level}: &a{level} [{repeated}]\n");
        }
        assert_eq!(read(&laughs).unwrap_err().text, "the aliases up to here repeat too much text");
    }
}
