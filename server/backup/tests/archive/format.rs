//! Names, checksums and parsers. The container is implemented a second time here, from
//! `docs/internals/format-backup.md`.

use bytes::{Buf, BufMut};
use crc32c::crc32c;
use trilith_backup::*;
use trilith_proto::etcdserverpb as pb;
use trilith_state::apply::auth::user;
use trilith_state::apply::command::Command;
use trilith_state::auth::passwords;
use trilith_testkit::mutate;

use crate::fixture::{CHAIN, Fixture, assert_incomplete};

fn unpack(object: &[u8]) -> Vec<Vec<u8>> {
    let (mut rest, mut blocks) = (&object[16..], Vec::new());
    while let len @ 1.. = rest.get_u32_le() as usize {
        blocks.push(zstd::decode_all(&rest[..len]).unwrap());
        rest.advance(len + 4);
    }
    blocks
}

fn pack(name: impl ToString, version: u32, blocks: &[Vec<u8>]) -> Vec<u8> {
    let mut object = [&b"TRILITHB"[..], &version.to_le_bytes()].concat();
    object.put_u32_le(crc32c(&object));
    let mut covered = name.to_string().into_bytes();
    for stored in blocks.iter().map(|block| zstd::bulk::compress(block, 1).unwrap()).chain([Vec::new()]) {
        for bytes in [&mut object, &mut covered] {
            bytes.put_u32_le(stored.len() as u32);
            bytes.put_slice(&stored);
        }
        object.put_u32_le(crc32c(&covered));
    }
    object
}

#[test]
fn every_flip_truncation_and_renaming_is_detected() {
    let (fixture, chain) = Fixture::of_puts();
    let (name, intact) = (chain.segments[0], fixture.read(chain.segments[0]));
    let is_refused = |name: SegmentName, bytes: &[u8]| {
        fixture.write(name, bytes);
        matches!(Segment::read(&fixture.target, &name), Err(PieceError::Damaged { .. }))
    };
    for bit in 0..intact.len() * 8 {
        let mut flipped = intact.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(is_refused(name, &flipped), "bit {bit}");
    }
    assert!((0..intact.len()).all(|len| is_refused(name, &intact[..len])));
    assert!(is_refused(name, &[&intact[..], &[0]].concat()));
    assert!(is_refused(SegmentName { chain: ChainId { id: 8, ..CHAIN }, ..name }, &intact));
    assert!(!is_refused(name, &pack(name, 1, &unpack(&intact))));
}

#[test]
fn segments_of_many_blocks_shrink_and_read_back() {
    let (fixture, chain) = Fixture::of_puts();
    let name = SegmentName { last: 2001, ..chain.segments[0] };
    // The first byte makes each entry a put. One entry is larger than a block.
    let entry =
        |n: usize| format!("\x22entry {n:04}").repeat(if n == 900 { 200_000 } else { 90 }).into_bytes();
    let entries: Vec<_> = (0..2000).map(entry).collect();
    fixture.write_segment(name, &[], entries.iter().map(Vec::as_slice)).unwrap();
    let segment = Segment::read(&fixture.target, &name).unwrap();
    assert!(segment.entries().map(|entry| entry.data).eq(entries.iter().map(Vec::as_slice)));
    assert!(unpack(&fixture.read(name)).len() > 8);
    assert!(fixture.read(name).len() < entries.concat().len() / 2);
}

#[test]
fn a_segment_that_does_not_match_its_name_is_not_stored() {
    let (fixture, chain) = Fixture::of_puts();
    let name = SegmentName { first: 41, last: 42, ..chain.segments[3] };
    let error = fixture.write_segment(name, &[], [&[][..]]).unwrap_err();
    assert!(error.to_string().ends_with("do not match its name"), "{error}");
    assert_eq!(fixture.chain(), chain);
}

#[test]
fn newer_formats_and_oversized_blocks_are_refused() {
    let (fixture, chain) = Fixture::of_puts();
    let name = chain.segments[3];
    for (version, text) in [(2, "has format 2"), (1, "is damaged: the block at byte 16 does not decompress")]
    {
        fixture.write(name, &pack(name, version, &[vec![0; (1 << 20) + 1]]));
        assert_incomplete(fixture.restore(Goal::Newest), &[&format!("{name} {text}")], Some(30));
    }
}

#[test]
fn foreign_objects_are_not_listed() {
    let (fixture, chain) = Fixture::of_puts();
    assert_eq!(chain.bases[1].to_string(), "chain-c1-7/000000000025-25-250.base");
    assert_eq!(chain.segments[2].to_string(), "chain-c1-7/000001/000001050-21-30-30-30-300.segment");
    for name in [
        "chain-0c1-7/notes.txt",
        "chain-c1-7/25-25-250.base",
        "chain-c1-7/18446744073709551615-25-250.base",
        "chain-c1-7/1/000001050-21-30-30-30-300.segment",
        "chain-c1-7/000000/000001050-21-30-30-30-300.segment",
        "chain-c1-7/000001/000001050-31-30-30-30-300.segment",
        "chain-c1-7/000001/000001050-21-30-30-30-300.segment.bak",
    ] {
        fixture.write(name, b"foreign");
    }
    assert_eq!((chains(&fixture.target).unwrap(), fixture.chain()), (vec![CHAIN], chain));
}

#[test]
fn tokens_and_passwords_do_not_reach_the_archive() {
    let mut fixture = Fixture::new();
    let (name, secret) = (|| "u".to_owned(), || "secret".to_owned());
    let add = pb::AuthUserAddRequest {
        name: name(),
        password: secret(),
        hashed_password: "aGFzaA==".into(),
        options: None,
    };
    let change = pb::AuthUserChangePasswordRequest { name: name(), password: secret(), ..Default::default() };
    let login = pb::InternalAuthenticateRequest { name: name(), password: secret(), simple_token: secret() };
    fixture.request(Command::AuthUserAdd(add));
    fixture.request(Command::AuthUserChangePassword(change));
    fixture.request(Command::Authenticate(login));
    let segment = fixture.segment(2..=4);
    assert!(!String::from_utf8_lossy(&unpack(&fixture.read(segment)).concat()).contains("secret"));
    let login = Segment::read(&fixture.target, &segment).unwrap().entries().last().unwrap();
    assert_eq!([1, 2].map(|term| login.matches(term, &fixture.log[4].0)), [true, false]);
    for (micros, stored) in [(20, b"hash".to_vec()), (40, passwords::stored("secret", "", 3).unwrap())] {
        let root = fixture.restore(Goal::Time(micros)).unwrap().root;
        assert_eq!(user(root.view(), "u").unwrap().unwrap().password, stored);
    }
}

/// Changes the content of a piece, and gives it valid checksums.
#[test]
fn fuzzed_pieces_give_the_right_state_or_an_error() {
    let (fixture, chain) = Fixture::of_puts();
    let names = [chain.bases[0].to_string(), chain.segments[0].to_string()];
    trilith_testkit::fuzz("archive", 700, 1 << 30, |rng| {
        let name = &names[usize::from(rng.chance(85))];
        let intact = fixture.read(name);
        let mut blocks = unpack(&intact);
        let block = rng.below(blocks.len());
        mutate(&mut blocks[block], 8, rng);
        fixture.write(name, &pack(name, 1, &blocks));
        match fixture.restore(Goal::Revision(7)) {
            Ok(restored) => assert_eq!(Hash::of(restored.root.view()).ok(), fixture.log[7].1.hash),
            Err(error) => assert!(matches!(error, RestoreError::Incomplete { .. }), "{error}"),
        }
        fixture.write(name, &intact);
    });
}
