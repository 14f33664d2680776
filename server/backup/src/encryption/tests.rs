//! Keys as people give them, and pieces that were cut, changed or swapped.

use std::io::{self, Read};
use std::sync::Arc;

use age::secrecy::ExposeSecret;
use trilith_disk::sim::SimDisk;
use trilith_objects::{BackupTarget, Folder};
use trilith_testkit::{Rng, mutate, seed};

use super::*;

const PUBLIC: &str = "age1rw2t3en7u7tc9tkg7k722lfstrv2m4nel3ahr42p68vc5mh7nvvsq70k8j";
const SECRET: &str = "AGE-SECRET-KEY-1Q6RK75A4RJYDDMA932D3ZP49KG7P38EE579LTCH9XWGLT2Y6AMASUY4G99";
const OTHER_PUBLIC: &str = "age1dru5aanywkcdm3f3a5v2ud9mq28h7gfr6pz6vjml5v2pm22m6dfs8s30s0";
const OTHER_SECRET: &str = "AGE-SECRET-KEY-1F2SWJRGM9ZCVUXUN8DK4T0EF7GFYNKY9JLZE7TXP8DJR9ULV6NPQVKLH27";
const NAME: &str = "piece.age";
/// The content of one of age's chunks.
const CHUNK_BYTES: usize = 64 << 10;

fn identities(file: &str) -> Identities {
    let mut identities = Identities::default();
    identities.add(file.as_bytes()).unwrap();
    identities
}

fn encrypt(recipient: &str, content: &[u8]) -> Vec<u8> {
    let (summary, mut piece) = (Summary { name: NAME.into(), ..Summary::default() }, Vec::new());
    encrypt_piece(&Recipients::parse(&[recipient]).unwrap(), &summary, content)
        .read_to_end(&mut piece)
        .unwrap();
    piece
}

fn decrypt(name: &str, mut piece: &[u8], identities: &Identities) -> Result<Vec<u8>, DecryptError> {
    let (target, mut content) = (Arc::new(Folder::new(Arc::new(SimDisk::new()), "backup")), Vec::new());
    target.put(name, &mut piece).unwrap();
    let target = Decrypting { target, identities: identities.clone() };
    match target.get(name).and_then(|mut piece| piece.read_to_end(&mut content)) {
        Ok(_) => Ok(content),
        Err(error) => Err(DecryptError::of(&error).expect("the target has not failed").clone()),
    }
}

#[test]
fn recipients_are_checked_and_never_repeated() {
    let id = |keys: &[&str]| Recipients::parse(keys).unwrap().id();
    assert_eq!(id(&[PUBLIC, OTHER_PUBLIC]), id(&[OTHER_PUBLIC, &format!(" {PUBLIC}\r"), PUBLIC]));
    assert_ne!(id(&[PUBLIC, OTHER_PUBLIC]), id(&[PUBLIC]));

    let post_quantum = age::pq::Identity::generate().to_public().to_string();
    for (keys, cause) in [
        (&[][..], "needs 1 to 32"),
        (&[SECRET], "is a secret key"),
        (&[&PUBLIC[..60]], "expected a public key"),
        (&["ssh-ed25519 AAAA"], "SSH keys"),
        (&["age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z"], "expected a public key"),
        (&[PUBLIC, &post_quantum], "does not mix"),
    ] {
        let error = Recipients::parse(keys).unwrap_err();
        assert!(error.contains(cause) && keys.iter().all(|key| !error.contains(key)), "{error}");
    }
}

#[test]
fn only_the_right_identity_decrypts() {
    let piece = encrypt(PUBLIC, b"content");
    let saved = identities(&format!("\u{feff}# created\r\n\r\n{OTHER_SECRET}\r\n  {SECRET} \r\n"));
    assert_eq!(decrypt(NAME, &piece, &saved).unwrap(), b"content");
    assert_eq!(decrypt(NAME, &piece, &identities(OTHER_SECRET)), Err(DecryptError::WrongIdentity));
    assert_eq!(decrypt(NAME, &piece, &Identities::default()), Err(DecryptError::NoIdentity));

    let key = age::pq::Identity::generate();
    let piece = encrypt(&key.to_public().to_string(), b"content");
    assert_eq!(decrypt(NAME, &piece, &identities(key.to_string().expose_secret())).unwrap(), b"content");

    for (file, cause) in [(&piece[..], "is encrypted"), (b"# none", "no key"), (PUBLIC.as_bytes(), "line 1")]
    {
        assert!(Identities::default().add(file).unwrap_err().contains(cause), "{cause}");
    }
}

#[test]
fn a_cut_changed_or_swapped_piece_is_refused() {
    let (keys, piece) = (identities(SECRET), encrypt(PUBLIC, b"content"));
    let cause = |name, piece: &[u8]| decrypt(name, piece, &keys).unwrap_err().to_string();
    assert!(cause("other.age", &piece).contains("swapped or renamed: it was written as \"piece.age\""));
    assert!(cause(NAME, &piece[..40]).contains("cut off"));
    assert!(
        cause(NAME, b"TRILITHB, which is not encrypted at all, in a chain that is")
            .contains("no valid age header")
    );
    for at in 0..piece.len() {
        let mut flipped = piece.clone();
        flipped[at] ^= 1 << (at % 8);
        assert!(
            decrypt(NAME, &flipped, &keys).is_err() && decrypt(NAME, &piece[..at], &keys).is_err(),
            "{at}"
        );
    }

    // The cut is between two chunks, and the appended byte after a full one.
    let content = vec![7; 3 * CHUNK_BYTES];
    let long = encrypt(PUBLIC, &content);
    assert_eq!(decrypt(NAME, &long, &keys).unwrap(), content);
    assert!(
        cause(NAME, &long[..long.len() - CHUNK_BYTES - 16]).contains("cut off or changed after 131072 bytes")
    );
    assert!(cause(NAME, &[&long[..], b"x"].concat()).contains("cut off or changed"));

    let seed = seed(1);
    let mut rng = Rng::new(seed);
    for _ in 0..500 {
        let mut changed = piece.clone();
        mutate(&mut changed, 64, &mut rng);
        assert_eq!(decrypt(NAME, &changed, &keys).is_ok(), changed == piece, "seed {seed}");
    }
}

#[test]
fn a_failing_source_is_not_taken_for_damage() {
    struct Broken;
    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }

    let piece = encrypt(PUBLIC, &vec![7; 4 * CHUNK_BYTES]);
    for len in [0, 100, 3 * CHUNK_BYTES] {
        let content = identities(SECRET).decrypt(piece[..len].chain(Broken));
        let error = content.and_then(|mut content| io::copy(&mut content, &mut io::sink())).unwrap_err();
        assert_eq!((error.kind(), DecryptError::of(&error)), (io::ErrorKind::UnexpectedEof, None));
    }
}
