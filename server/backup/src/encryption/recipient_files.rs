//! Reads recipients as users give them: keys, age's recipient files, or the content of such files.
//!
//! Nothing but a comment is ignored, because a dropped key shows only when its owner needs to restore. Any string may
//! be a secret key, so errors name only files that exist.

use std::fs::File;
use std::io::{self, Read};

use super::keys::{Recipients, parse_public_key};

/// Keeps a mistaken argument, such as a snapshot, out of the memory.
const FILE_BYTES_MAX: u64 = 1 << 20;

impl Recipients {
    /// Parses the values of a flag. Each is the content of a recipient file, or a comma-separated list of public keys
    /// and paths of such files.
    ///
    /// # Errors
    /// What is wrong, to follow the name of the flag.
    pub fn read(values: &[impl AsRef<str>]) -> Result<Recipients, String> {
        let mut keys = Vec::new();
        for value in values {
            let (value, before) = (value.as_ref().trim(), keys.len());
            if value.contains('\n') || value.starts_with('#') || value.contains(" #") {
                keys.extend(keys_in_lines(value)?);
            } else {
                for item in value.split(',') {
                    keys.extend(keys_of_item(item.trim())?);
                }
            }

            // Such a value may come from an unset variable, or from a failed `cat`.
            if keys.len() == before && values.len() > 1 {
                return Err("one of its values has no key; correct or omit that value".to_owned());
            }
        }
        Recipients::parse(&keys)
    }
}

fn keys_of_item(item: &str) -> Result<Vec<String>, String> {
    keys_in_line(item).or_else(|problem| {
        let file =
            File::open(item).map_err(|error| format!("{problem}; as a file of recipients: {error}"))?;
        match read_string(file).map_err(|error| error.to_string()).and_then(|lines| keys_in_lines(&lines)) {
            Ok(keys) if keys.is_empty() => Err(format!("{item} has no key; put one public key on each line")),
            keys => keys.map_err(|problem| format!("{item}: {problem}")),
        }
    })
}

/// Reads UTF-8, or the UTF-16 that a redirection in PowerShell writes.
fn read_string(file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    if file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)? as u64 == FILE_BYTES_MAX {
        return Err(io::Error::other("it is too large for a file of recipients"));
    }
    let unit: fn([u8; 2]) -> u16 = match bytes[..] {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return Ok(String::from_utf8_lossy(&bytes).into_owned()),
    };
    Ok(String::from_utf16_lossy(&Vec::from_iter(bytes.as_chunks::<2>().0.iter().copied().map(unit))))
}

fn keys_in_lines(content: &str) -> Result<Vec<String>, String> {
    let mut keys = Vec::new();
    for (index, line) in content.lines().flat_map(|line| line.split('\r')).enumerate() {
        keys.extend(keys_in_line(line).map_err(|problem| format!("line {}: {problem}", index + 1))?);
    }
    Ok(keys)
}

fn keys_in_line(line: &str) -> Result<Vec<String>, &'static str> {
    let words = |part: &str| -> Vec<String> {
        let words =
            part.split(|letter: char| letter.is_whitespace() || matches!(letter, ',' | '"' | '\u{feff}'));
        words.filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
    };
    let (keys, comment) = line.split_once('#').unwrap_or((line, ""));
    let keys = words(keys);
    keys.iter().try_for_each(|key| parse_public_key(key).map(drop))?;

    // A shell or YAML may have joined the lines of a file.
    if !keys.is_empty() && words(comment).iter().any(|word| parse_public_key(word).is_ok()) {
        return Err("the comment after a key has another key; put each key and each comment on its own line");
    }
    Ok(keys)
}
