//! Warns of the parts of certificate, key, CA and CRL files that have no effect.
//!
//! The rule: each part of a file is either used, or commentary, or named in a warning. As in etcd, such a part does
//! not make the file invalid. A warning never quotes the content, which may be a key. A process warns once for each
//! version of a file, however often it reads the file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use crate::pem::{self, Content, DASHES, Encoding};
use crate::stamp::FileStamp;

/// The target of the warnings in the log.
pub const LOG_TARGET: &str = module_path!();

/// The most parts that a warning names.
const NAMED_PARTS_MAX: usize = 5;
/// Text with this many control characters is binary data. Some editors end a text file with a single one.
const BINARY_CONTROLS_MIN: usize = 4;
/// The length of a full line in the body of a PEM block. Most programs write 64 characters, and some 60 or 76.
const BODY_LINE_CHARS_MIN: usize = 60;

/// The warnings that this process has logged.
static LOGGED: Mutex<BTreeSet<(PathBuf, FileStamp, String)>> = Mutex::new(BTreeSet::new());

/// Files that are read for one purpose, and the objects that were taken from them. One file may serve several flags,
/// so an object counts as ignored only if none of them uses it.
#[derive(Default)]
pub struct Usage {
    files: Vec<(PathBuf, Vec<u8>)>,
    used: BTreeSet<Vec<u8>>,
}

impl Usage {
    /// Records a file with its content.
    pub fn add_file(&mut self, path: &Path, content: &[u8]) {
        self.files.push((path.to_owned(), content.to_vec()));
    }

    /// Records that an object, given in DER, has an effect.
    pub fn mark_used(&mut self, der: &[u8]) {
        self.used.insert(der.to_vec());
    }

    /// Logs a warning for each file that has ignored parts, unless the process has logged it before.
    pub fn warn(self) {
        for (path, content) in &self.files {
            let Some(parts) = self.describe_ignored(content) else { continue };
            let warning = (path.clone(), FileStamp::of(path), parts.clone());
            let is_new = LOGGED.lock().unwrap_or_else(PoisonError::into_inner).insert(warning);
            if is_new {
                let file = path.display().to_string();
                log::warn!(target: LOG_TARGET, file = file.as_str(), error = parts.as_str();
                    "ignoring a part of a certificate or key file");
            }
        }
    }

    /// Lists the ignored parts of a file with their lines. None if there are none.
    pub(crate) fn describe_ignored(&self, file: &[u8]) -> Option<String> {
        let mut found = Vec::new();
        for part in pem::parts(file) {
            let line = part.line;
            match part.content {
                // `openssl ecparam -genkey` writes the curve before the key, which names it again.
                Content::Block(block) if self.used.contains(&block.der) || block.label == "EC PARAMETERS" => {
                }
                Content::Block(block) => found.push(format!("line {line}: {}", unused_block(&block.label))),
                Content::Altered(block) if self.used.contains(&block.der) => {}
                Content::Altered(block) => found.push(format!("line {line}: {}", pem::altered(&block))),
                Content::Damaged(error) => found.push(format!("line {line}: {error}")),
                Content::Text(text) => {
                    if let Some((offset, reason)) = find_data(&text, Encoding::of(file)) {
                        found.push(format!("line {}: {reason}", line + offset));
                    }
                }
            }
        }

        if found.len() > NAMED_PARTS_MAX {
            let others = found.split_off(NAMED_PARTS_MAX);
            found.push(format!("and {} more", others.len()));
        }
        (!found.is_empty()).then(|| found.join("; "))
    }
}

fn unused_block(label: &str) -> String {
    let advice = match label {
        "PKCS7" | "CMS" => "extract its certificates with: openssl pkcs7 -print_certs",
        _ => "remove it, or give it to the flag that it is meant for",
    };
    format!("the PEM block {} is not used ({advice})", pem::printable_label(label))
}

/// Looks for data in the text between two blocks. Returns the number of lines before it, and what it is. None for
/// commentary, such as comments and what OpenSSL prints about a certificate.
fn find_data(text: &str, encoding: Encoding) -> Option<(usize, &'static str)> {
    let bytes = encoding.encode(text);
    let first_line = text.lines().take_while(|line| line.trim().is_empty()).count();

    // Dashes of the file's own encoding are left out, because they resemble those in the other byte order.
    let undecoded = encoding.encode(&text.replace(DASHES, ""));
    if Encoding::ALL.into_iter().any(|other| contains(&undecoded, &other.encode(DASHES))) {
        return Some((
            first_line,
            "PEM in another encoding than the start of the file (convert all parts from UTF-16 to UTF-8)",
        ));
    }

    let is_control = |c: &char| c.is_ascii_control() && !c.is_whitespace() && *c != '\x1b';
    // In UTF-16, two bytes of binary data mostly decode to a letter.
    if text.chars().filter(is_control).count() >= BINARY_CONTROLS_MIN || has_der_header(&bytes) {
        let reason = "binary data (convert a certificate in DER with: openssl x509 -inform DER)";
        return Some((first_line, reason));
    }

    let at = text.lines().position(is_rest_of_block)?;
    Some((at, "base64 or an END line without a valid BEGIN line (copy the whole PEM block again)"))
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Whether the bytes contain the start of a certificate, a CRL or a key: a long sequence that begins with a sequence
/// or with an integer.
fn has_der_header(bytes: &[u8]) -> bool {
    // The bounds of the lengths rule out Japanese text in UTF-16, in which 0x30 is frequent.
    bytes.windows(5).any(|window| {
        matches!(
            window,
            [0x30, 0x81, 0x80..=0xff, 0x30 | 0x02, _] | [0x30, 0x82, 0x01..=0x1f, _, 0x30 | 0x02]
        )
    })
}

/// Whether a line outside of all blocks is the body or the end of one.
fn is_rest_of_block(line: &str) -> bool {
    // A fingerprint in hexadecimal has letters of only one case.
    let is_body = |word: &str| {
        word.len() >= BODY_LINE_CHARS_MIN
            && word.trim_end_matches('=').chars().all(|c| c.is_ascii_alphanumeric() || "+/".contains(c))
            && word.contains(char::is_lowercase)
            && word.contains(char::is_uppercase)
    };
    !pem::is_comment(line) && (line.contains(pem::END) || line.split_whitespace().any(is_body))
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    const CA: &str = include_str!("../tests/keys/p521/ca.crt");
    const OTHER: &str = include_str!("../tests/keys/rsa1024/ca.crt");
    const KEY: &str = include_str!("../tests/keys/p521/leaf.key");

    fn der(pem: &str) -> Vec<u8> {
        pem::blocks(pem.as_bytes()).unwrap().remove(0).der
    }

    /// The warning for a file of which only `CA` is used.
    fn warning(file: &[u8]) -> Option<String> {
        let mut usage = Usage::default();
        usage.mark_used(&der(CA));
        usage.describe_ignored(file)
    }

    #[test]
    fn data_in_any_form_is_reported_with_its_line() {
        let line = CA.lines().count() + 1;
        for encoding in Encoding::ALL {
            let text = |text: &str| encoding.encode(text);
            let mut cases = vec![
                (der(OTHER), "binary data"),
                ([b"\n".as_slice(), &der(OTHER)].concat(), "binary data"),
                (text(OTHER), "the PEM block CERTIFICATE is not used"),
                (text(KEY), "PRIVATE KEY is not used"),
                (text(&OTHER.replace("CERTIFICATE", "PKCS7")), "openssl pkcs7"),
                (text(&format!("DISABLED {OTHER}")), "other text on its BEGIN or END line"),
                (text(&OTHER[..100]), "has no end"),
                (text(&OTHER.replace("MII", "M!I")), "is damaged"),
                (text(OTHER.split_once('\n').unwrap().1), "without a valid BEGIN line"),
                (text("AQID\n-----END CERTIFICATE-----\n"), "without a valid BEGIN line"),
                (text(&OTHER.replace(DASHES, "——-")), "without a valid BEGIN line"),
                (text(&STANDARD.encode(OTHER)), "without a valid BEGIN line"),
                (text(&format!("# a comment\n{}", &OTHER[..100])), "has no end"),
            ];
            for other in Encoding::ALL.into_iter().filter(|other| *other != encoding) {
                cases.push((other.encode(OTHER), "another encoding"));
                cases.push((other.encode(&format!("\u{feff}{OTHER}")), "another encoding"));
            }

            for (appended, reason) in cases {
                let warning = warning(&[text(CA), appended].concat()).unwrap_or_default();
                let has_line = [line, line + 1].iter().any(|at| warning.starts_with(&format!("line {at}: ")));
                assert!(has_line && warning.contains(reason), "{encoding:?}, {reason}: {warning}");
            }
        }

        let prepended = warning(&[&der(OTHER), CA.as_bytes()].concat()).unwrap();
        assert!(prepended.starts_with("line 1: binary data"), "{prepended}");
    }

    #[test]
    fn commentary_is_not_reported() {
        let fingerprint = "0123456789ABCDEF".repeat(4);
        let digest = STANDARD.encode(&der(OTHER)[..64]);
        for comment in [
            "",
            "\r\n\x1a",
            "\u{feff}",
            "# Autorité racine, ルート認証局とともに使うため。\n----------\n",
            "Bag Attributes\n    localKeyID: 01 00 00 00\nsubject=CN = ca\nissuer=CN = ca\n",
            "Certificate:\n    Data:\n\t30:82:01:0a:02:82:01:01:00:c2:4f:1d:9e:aa:30:82:01:0a:02:82:01:01:\n",
            "  URI:http://example.com/pki/crl/products/ExampleRootCertificateAuthority2011Generation2\n",
            &format!("{fingerprint}\n{}\n# {digest}\n", "=".repeat(70)),
            &format!("Modulus={fingerprint}\n"),
            &OTHER.lines().map(|line| format!("# {line}\n")).collect::<String>(),
            "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n",
        ] {
            for encoding in Encoding::ALL {
                let file = encoding.encode(&format!("\u{feff}{comment}{CA}{comment}{CA}{comment}"));
                assert_eq!(warning(&file), None, "{encoding:?}: {comment}");
            }
        }
        assert_eq!(warning(&[b"# Autorit\xe9 r\xe9serv\xe9e \xe0\n", CA.as_bytes()].concat()), None);
        assert_eq!(warning(&der(CA)), None);
    }

    #[test]
    fn a_warning_is_short_and_quotes_no_key() {
        let many = warning(OTHER.repeat(100).as_bytes()).unwrap();
        assert!(many.ends_with("; and 95 more"), "{many}");

        let broken = "-----BEGIN \x1b[2JKEY\nsecret\n-----\nAQID\n-----END KEY-----\n";
        let text = warning(broken.as_bytes()).unwrap();
        assert!(text.starts_with(r"line 1: the PEM block \u{1b}[2JKEY is not used"), "{text}");
    }
}
