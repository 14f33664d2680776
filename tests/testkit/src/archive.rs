//! Files in an archive: tar, compressed with zstd.

/// The files of an archive that `tar` and `zstd` made: each file's name and content, in the archive's order. Names are
/// shorter than 100 bytes. Panics when the archive is damaged.
pub fn unpack(archive: &[u8]) -> Vec<(String, Vec<u8>)> {
    const BLOCK: usize = 512;
    let tar = zstd::decode_all(archive).expect("an archive compressed with zstd");
    let mut files = Vec::new();
    let mut at = 0;
    while tar.get(at).is_some_and(|first| *first != 0) {
        let header = &tar[at..at + BLOCK];
        let text = |from: usize, to: usize| {
            let field = header[from..to].split(|byte| *byte == 0).next().unwrap_or_default();
            std::str::from_utf8(field).expect("a header of text")
        };
        let len = usize::from_str_radix(text(124, 136).trim(), 8).expect("a file's length is octal");
        at += BLOCK;
        // A regular file; folders have no content.
        if header[156] == b'0' {
            files.push((text(0, 100).to_owned(), tar[at..at + len].to_vec()));
        }
        at += len.next_multiple_of(BLOCK);
    }
    files
}
