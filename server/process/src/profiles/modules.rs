//! Lists the files whose code is mapped into the process: the program, its libraries, and the kernel's vDSO.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use object::{Object, ObjectSegment};

/// The program's file, even if an upgrade has replaced it at its path.
const PROGRAM: &str = "/proc/self/exe";
/// The kernel's code that processes call without a system call. It is not in any file.
const VDSO: &str = "[vdso]";

/// A file with code in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Module {
    pub(super) path: String,
    /// The addresses of its code.
    pub(super) code: Range<u64>,
    /// Offset of the code in the file.
    pub(super) offset: u64,
}

/// All modules that are mapped now.
pub(super) fn all() -> io::Result<Vec<Module>> {
    std::fs::read_to_string("/proc/self/maps").map(|maps| parse(&maps))
}

/// Parses lines of the form `start-end permissions offset device inode path`.
fn parse(maps: &str) -> Vec<Module> {
    let number = |text: &str| u64::from_str_radix(text, 16).ok();
    let module = |line: &str| {
        let mut fields = line.splitn(6, ' ');
        let (range, permissions, offset) = (fields.next()?, fields.next()?, fields.next()?);
        let (start, end) = range.split_once('-')?;
        let path = fields.nth(2)?.trim_start();
        let has_code = permissions.contains('x') && (path.starts_with('/') || path == VDSO);
        has_code.then_some(Module {
            path: path.to_owned(),
            code: number(start)?..number(end)?,
            offset: number(offset)?,
        })
    };
    maps.lines().filter_map(module).collect()
}

impl Module {
    /// Reads the whole file.
    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        if self.path == VDSO {
            let mut bytes = vec![0; (self.code.end - self.code.start) as usize];
            File::open("/proc/self/mem")?.read_exact_at(&mut bytes, self.code.start)?;
            return Ok(bytes);
        }
        let is_program = std::fs::read_link(PROGRAM).is_ok_and(|program| program.as_os_str() == &*self.path);
        std::fs::read(if is_program { PROGRAM } else { &self.path })
    }

    /// What to subtract from an address in memory to get the address that the file's tables have for it.
    pub(super) fn bias(&self, file: &object::File<'_>) -> Option<u64> {
        // Whole pages are mapped, so the segment may begin after the start of the first page.
        let size = self.code.end - self.code.start;
        let mut segments = file.segments().filter(|segment| segment.permissions().executable());
        let (begin, address) = segments.find_map(|segment| {
            let begin = segment.file_range().0;
            (self.offset..self.offset + size).contains(&begin).then(|| (begin, segment.address()))
        })?;
        Some((self.code.start + (begin - self.offset)).wrapping_sub(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_executable_files_and_the_vdso_are_listed() {
        let modules = parse(
            "1000-3000 r--p 00000000 08:01 7                          /bin/a b\n\
             3000-9000 r-xp 00002000 08:01 7                          /bin/a b\n\
             9000-a000 rw-p 00000000 00:00 0 \n\
             a000-b000 r-xp 00000000 00:00 0 \n\
             b000-c000 r-xp 00000000 00:00 0                          [vdso]\nnothing\n",
        );
        let module = |path: &str, code, offset| Module { path: path.to_owned(), code, offset };
        assert_eq!(modules, [module("/bin/a b", 0x3000..0x9000, 0x2000), module(VDSO, 0xb000..0xc000, 0)]);
    }
}
