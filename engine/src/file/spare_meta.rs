//! The spare meta page: a copy far from pages 0 and 1, which one run of damage can destroy together.
//!
//! Each checkpoint writes it to a free page past the high-water mark, so no bitmap lists it. An older build neither
//! updates nor keeps it. It may therefore be stale, and opening never uses it: only a salvage does.

use super::meta::Meta;
use super::source::Source;
use super::space::RESERVED_PAGES;
use crate::error::StoreError;
use crate::page::{PAGE, PageBytes, get_u32, put_u32};

/// The spare is the last page of an aligned group of this many. The file grows by whole groups, so it seldom has to
/// grow for the spare.
const GROUP_PAGES: u64 = 64;

/// The page of the spare, if no page from `high_water` on is used or held.
pub(crate) fn position(high_water: u64) -> u64 {
    (high_water + 1).next_multiple_of(GROUP_PAGES) - 1
}

/// Mixes the page number into the checksum, or out again. So a meta page inside a user's value is no spare.
fn toggle_position(bytes: &mut PageBytes, page: u64) {
    let check = get_u32(bytes, PAGE - 4) ^ page as u32;
    put_u32(bytes, PAGE - 4, check);
}

/// Writes the spare of a checkpoint whose pages are durable. Does without it on a full disk. Errors: Io.
pub(crate) fn write(source: &Source, meta: &Meta, high_water: u64) -> Result<(), StoreError> {
    if high_water == RESERVED_PAGES {
        return Ok(());
    }

    let (page, mut bytes) = (position(high_water), meta.encode());
    toggle_position(&mut bytes, page);
    match source.prepare(page, 1).and_then(|()| source.write(&bytes, page)) {
        Err(error) if error.is_no_space() => Ok(()),
        written => written,
    }
}

/// The newest intact spare. The file may have had later checkpoints, which the caller must rule out or report.
pub(crate) fn find(source: &Source) -> Option<Meta> {
    let pages = (GROUP_PAGES - 1..source.file_pages()).step_by(GROUP_PAGES as usize);
    let spares = pages.filter_map(|page| {
        let mut bytes: PageBytes = source.read_medium(page, PAGE).ok()?[..].try_into().ok()?;
        toggle_position(&mut bytes, page);
        Meta::decode(&bytes).ok()
    });
    spares.max_by_key(|meta| meta.checkpoint)
}
