//! Tests the decoders and the diff with examples, and with random and damaged values.

use prost::encoding::encode_varint;
use trilith_testkit::{Rng, fuzz, mutate};

use super::*;

fn number(field: u64, value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(field << 3, &mut out);
    encode_varint(value, &mut out);
    out
}

fn bytes(field: u64, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(field << 3 | 2, &mut out);
    encode_varint(content.as_ref().len() as u64, &mut out);
    [&out, content.as_ref()].concat()
}

fn message(field: u64, fields: &[Vec<u8>]) -> Vec<u8> {
    bytes(field, fields.concat())
}

fn object(kind: &str) -> Vec<u8> {
    let metadata = [
        bytes(1, "web"),
        bytes(2, ""),
        number(7, 2),
        message(8, &[number(1, 1_700_000_000), number(2, 0)]),
        message(11, &[bytes(1, "app"), bytes(2, "shop")]),
        message(11, &[bytes(1, "tier"), bytes(2, "")]),
        message(13, &[bytes(1, "ReplicaSet"), number(6, 1)]),
        number(99, 5),
    ];
    let spec = [
        bytes(1, "Hi"),
        message(2, &[bytes(1, "x".repeat(32))]),
        bytes(3, "a: 1\nb: \"2\"\n"),
        bytes(4, [0xff, 0]),
        number(5, u64::MAX),
    ];
    let type_meta = message(1, &[bytes(1, "v1"), bytes(2, kind)]);
    [b"k8s\0".to_vec(), type_meta, message(2, &[message(1, &metadata), message(2, &spec)])].concat()
}

fn shown(value: impl AsRef<[u8]>) -> (Format, String) {
    let decoded = decode(value.as_ref(), usize::MAX);
    (decoded.format, decoded.text)
}

#[test]
fn an_object_of_kubernetes_has_its_metadata_by_name() {
    let expected = r#"apiVersion: "v1"
kind: "Pod"
metadata:
  name: "web"
  generation: 2
  creationTimestamp: 2023-11-14T22:13:20Z
  labels:
    app: "shop"
    tier: ""
  ownerReferences:
    kind: "ReplicaSet"
    controller: true
  99: 5
2:
  1: "Hi"
  2:
    1: "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx"
  3: |
    a: 1
    b: "2"
  4: 0xff00
  5: -1"#;
    assert_eq!(shown(object("Pod")), (Format::Kubernetes, expected.to_owned()));
}

#[test]
fn json_is_indented_and_otherwise_unchanged() {
    let json = " {\"b\":[1.50,1e400,{},[ ]],\"b\" : {\"a\\\"}\":\"\u{9b}é\"},\"c\":null}\r\n";
    let expected = r#"{
  "b": [
    1.50,
    1e400,
    {},
    []
  ],
  "b": {
    "a\"}": "\u009bé"
  },
  "c": null
}"#;
    assert_eq!(shown(json), (Format::Json, expected.to_owned()));
}

#[test]
fn other_values_are_named_and_escaped() {
    let encrypted = "(encrypted by Kubernetes with aescbc v1, key \"key1\": 26 bytes)";
    for (value, format, text) in [
        (&b""[..], Format::Text, ""),
        (b"12", Format::Text, "12"),
        (b"{\"a\":", Format::Text, "{\"a\":"),
        (b"a\\b\t\"c\"\r\n", Format::Text, "a\\b\t\"c\"\\r\n"),
        ("\x1b[2Jä\u{9b}\u{202e}".as_bytes(), Format::Text, "\\x1b[2Jä\\u009b\\u202e"),
        (b"k8s:enc:aescbc:v1:key1:\xff:\0", Format::Encrypted, encrypted),
        (b"\x08\x01\x15\x01\0\0\0", Format::Protobuf, "1: 1\n2: 0x00000001"),
        (b"\xffa", Format::Binary, "00000000  ff 61                                            |.a|"),
    ] {
        assert_eq!(shown(value), (format, text.to_owned()));
    }
}

#[test]
fn secrets_are_recognized_even_if_their_text_is_cut_off() {
    let is_secret = |value: &[u8]| decode(value, 4).is_secret;
    assert!(is_secret(&object("Secret")) && !is_secret(&object("Pod")));
    assert!(is_secret(br#"{"data":{},"kind":"Secret"}"#) && !is_secret(br#"{"ref":{"kind":"Secret"}}"#));
}

#[test]
fn depth_and_size_are_bounded() {
    let nested = (0..2000).fold(number(1, 1), |inner, _| bytes(1, inner));
    let (format, text) = shown(nested);
    assert_eq!((format, text.lines().count()), (Format::Protobuf, 33));

    let (format, text) = shown("[".repeat(20_000) + &"]".repeat(20_000));
    assert!(format == Format::Json && text.len() < 40_000 * 131, "{}", text.len());
    assert_eq!(decode("aää".as_bytes(), 4).text, "aä\n(cut off after 3 bytes)");
}

#[test]
fn any_value_has_a_printable_text_within_the_limit() {
    let json = "{\"kind\":\"a\\\\\",\"b\":[1,-2e3,true,{\"c\":\"\u{202e}\"},[]]}";
    let samples = [object("Pod"), object("Pod")[4..].to_vec(), json.into(), b"k8s:enc:a:b:c:d".to_vec()];
    fuzz("values", 10_000, u64::MAX, |rng| {
        let mut value = rng.pick_ref(&samples).clone();
        if rng.one_in(2) {
            mutate(&mut value, 4, rng);
        } else {
            let at = rng.below(value.len());
            value[at] = rng.next() as u8;
        }

        let limit = if rng.one_in(4) { rng.below(200) } else { 1 << 20 };
        let Decoded { format, text, .. } = decode(&value, limit);
        assert!(text.chars().all(|c| !c.is_control() || c == '\n' || c == '\t'), "{text:?}");
        assert!(text.len() <= limit + 30 && !text.contains('\u{202e}'), "{text:?}");
        if format == Format::Json && limit == 1 << 20 {
            let parse = |json| serde_json::from_slice::<serde_json::Value>(json).ok();
            assert_eq!(parse(text.as_bytes()), parse(&value));
        }
    });
}

#[test]
fn a_diff_has_hunks_with_context() {
    assert_eq!(diff("1\n2\n3\n4\n5", "1\n2\n3\n4\nx"), "@@ -2,4 +2,4 @@\n 2\n 3\n 4\n-5\n+x\n");
    assert_eq!(diff("", "a"), "@@ -0,0 +1 @@\n+a\n");
    assert_eq!(diff("a", "a\n"), "@@ -1 +1,2 @@\n a\n+\n");
    assert_eq!(diff("a", "a"), "");
    assert_eq!(diff("", ""), "");
}

/// Applies a diff to the lines of its old text.
fn patch(old: &[String], diff: &str) -> Vec<String> {
    let (mut new, mut at) = (Vec::new(), 0);
    for (sign, line) in diff.lines().map(|line| line.split_at(1)) {
        if sign == "@" {
            let first: usize = line[3..].split([',', ' ']).next().unwrap().parse().unwrap();
            new.extend_from_slice(&old[at..first.saturating_sub(1)]);
            at = first.saturating_sub(1);
        }
        if sign == " " || sign == "-" {
            assert_eq!(old[at], line);
            at += 1;
        }
        if sign == " " || sign == "+" {
            new.push(line.to_owned());
        }
    }
    [&new, &old[at..]].concat()
}

#[test]
fn a_diff_turns_the_old_text_into_the_new_one() {
    let check = |lines: usize, rng: &mut Rng| {
        let old: Vec<String> = (0..lines).map(|_| rng.below(9).to_string()).collect();
        let copies = old.iter().map(|line| vec![line.clone(); if rng.one_in(9) { rng.below(3) } else { 1 }]);
        let new: Vec<String> = copies.flatten().collect();
        assert_eq!(patch(&old, &diff(&old.join("\n"), &new.join("\n"))), new);
    };
    check(15_000, &mut Rng::new(1));
    fuzz("diffs", 7000, u64::MAX, |rng| check(rng.below(60), rng));
}
