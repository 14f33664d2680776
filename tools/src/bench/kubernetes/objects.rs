//! Reads the objects of `--objects`: a JSON object on each line, with `key` and `value` in base64.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use crate::exit::Failure;

/// The longest line. etcd's largest value takes about 14 MB in base64.
const LINE_BYTES_MAX: u64 = 16 << 20;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Returns the values of each resource: those whose keys begin with `/registry/RESOURCE/`.
pub(super) fn read(path: &str, resources: &[String]) -> Result<Vec<Vec<Bytes>>, Failure> {
    let values = File::open(path).map_err(|error| error.to_string());
    let values = values.and_then(|file| parse(BufReader::new(file), resources));
    values.map_err(|cause| Failure::error(format_args!("cannot use --objects {path:?}: {cause}")))
}

fn parse(mut file: impl BufRead, resources: &[String]) -> Result<Vec<Vec<Bytes>>, String> {
    let prefixes: Vec<String> = resources.iter().map(|name| format!("/registry/{name}/")).collect();
    let (mut values, mut line) = (vec![Vec::new(); resources.len()], Vec::new());
    for number in 1u64.. {
        line.clear();
        match (&mut file).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).map_err(|e| e.to_string())? {
            0 => break,
            length if length as u64 == LINE_BYTES_MAX => return Err(format!("line {number} exceeds 16 MiB")),
            _ => {}
        }
        let text = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&line).trim_ascii();
        if text.is_empty() {
            continue;
        }

        let (key, value) = pair(text).ok_or_else(|| {
            format!(
                "line {number} is not a JSON object with \"key\" and \"value\" in base64; \
                 the file must be uncompressed UTF-8"
            )
        })?;
        if let Some(at) = prefixes.iter().position(|prefix| key.starts_with(prefix.as_bytes())) {
            values[at].push(Bytes::from(value));
        }
    }
    match values.iter().position(Vec::is_empty) {
        Some(at) => Err(format!("no key begins with {:?}; choose other --resources", prefixes[at])),
        None => Ok(values),
    }
}

fn pair(line: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let object: serde_json::Value = serde_json::from_slice(line).ok()?;
    let field = |name: &str| STANDARD.decode(object.get(name)?.as_str()?).ok();
    Some((field("key")?, field("value")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(key: &str, value: &str) -> String {
        format!(r#"{{"key": "{}", "value": "{}"}}"#, STANDARD.encode(key), STANDARD.encode(value))
    }

    #[test]
    fn values_are_grouped_by_resource_however_the_file_was_saved() {
        let lines =
            [line("/registry/pods/a", "1"), line("/registry/podsx/a", "2"), line("/registry/b/a", "3")];
        let file = format!("\u{feff}{}", lines.join(" \r\n\r\n"));
        let values = parse(file.as_bytes(), &["b".into(), "pods".into()]).unwrap();
        assert_eq!(values, [["3"], ["1"]]);
    }

    #[test]
    fn errors_name_the_line_or_the_resource() {
        let (first, pods) = (line("/registry/b/a", "1"), ["pods".to_owned()]);
        let error = parse(format!("{first}\n{{\"key\": 1}}").as_bytes(), &pods).unwrap_err();
        assert!(error.starts_with("line 2 is not"), "{error}");
        let error = parse(first.as_bytes(), &pods).unwrap_err();
        assert!(error.starts_with("no key begins with \"/registry/pods/\""), "{error}");
    }
}
