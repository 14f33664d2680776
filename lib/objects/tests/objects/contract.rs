//! What every target must do.

use std::io::{self, BufReader, ErrorKind, Read};

use trilith_objects::{BackupTarget, Listing, Object};

/// Content that calls a function at its end.
pub(crate) struct End<F>(pub(crate) F);

impl<F: FnMut() -> io::Result<()>> Read for End<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0().map(|()| 0)
    }
}

/// Bytes with a prime period, so that a misplaced part shows.
pub(crate) fn pattern(len: usize) -> Vec<u8> {
    let mut bytes = trilith_testkit::Rng::new(len as u64).bytes(65_537).repeat(len / 65_537 + 1);
    bytes.truncate(len);
    bytes
}

pub(crate) fn put(target: &dyn BackupTarget, name: &str, mut content: &[u8]) {
    target.put(name, &mut content).unwrap();
}

pub(crate) fn get(target: &dyn BackupTarget, name: &str) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    target.get(name)?.read_to_end(&mut content)?;
    Ok(content)
}

/// Tests an empty target that writes in steps of `step` bytes, and leaves it empty.
pub(crate) fn check(target: &dyn BackupTarget, step: usize) {
    let names = ["a", "b/c/d", "b/e", "b-2/f", "z ü+%41&<"].map(String::from);
    for (name, len) in names.iter().zip([0, step, 2 * step + 1, 1, 7]) {
        put(target, name, b"replaced");
        put(target, name, &pattern(len));
        assert!(get(target, name).unwrap() == pattern(len), "{name}");
    }
    for (name, len) in [("a", 5), ("new", step + 1)] {
        let failing = End(|| Err(io::Error::other("cancelled")));
        let error = target.put(name, &mut BufReader::new(pattern(len).chain(failing))).unwrap_err();
        assert!(error.to_string().ends_with(": cancelled"), "{error}");
    }
    assert_eq!(
        ["a", "b/e", "new", "none/x"].map(|name| target.exists(name).unwrap()),
        [true, true, false, false]
    );
    let missing = get(target, "new").unwrap_err();
    assert!(missing.kind() == ErrorKind::NotFound && missing.to_string().contains("/new"), "{missing}");

    let object = |name: &str, bytes| Object { name: name.into(), bytes };
    let top = Listing {
        folders: vec!["b".into(), "b-2".into()],
        objects: vec![object("a", 0), object(&names[4], 7)],
    };
    assert_eq!(target.list("").unwrap(), top);
    let below = Listing { folders: vec!["c".into()], objects: vec![object("e", 2 * step as u64 + 1)] };
    assert_eq!(target.list("b").unwrap(), below);
    assert_eq!(target.list("b/").unwrap(), below);
    assert_eq!(target.list("none").unwrap(), Listing::default());

    for name in ["", "b/../a", "b//e", ".partial/x"] {
        let results =
            [target.put(name, &mut io::empty()), target.get(name).map(drop), target.delete(&[name.into()])];
        assert_eq!(results.map(|result| result.unwrap_err().kind()), [ErrorKind::InvalidInput; 3]);
    }
    target.delete(&["none/x".into(), "b/c/d".into()]).unwrap();
    assert_eq!(target.list("b").unwrap(), Listing { folders: vec![], ..below });
    target.delete(&names).unwrap();
    assert_eq!(target.list("").unwrap(), Listing::default());
}
