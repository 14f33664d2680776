//! A copy of a member's store in the place of a snapshot. It lacks the changes that were only in the member's log.

use std::path::Path;

use trilith_engine::{Header, Store};

use super::files::disk;
use crate::exit::Failure;
use crate::terminal::print_err;

/// Fails if the store has none of its member's data. Otherwise, warns that it may not have all.
pub(super) fn check_usable(path: &Path, store: &Store) -> Result<(), Failure> {
    // A new member writes one checkpoint before it serves clients. A restored store has two.
    let is_unused = store.checkpoint_info().previous_applied_index == 0
        && matches!(Header::read(&*disk(), path), Ok(Some(header)) if !header.has_data);
    if store.applied().0 == 0 || is_unused {
        return Err(Failure::error(format_args!(
            "{} is empty: its member stopped before the first checkpoint, so its data is only in its log, member/wal",
            path.display()
        )));
    }

    print_err(format_args!(
        "{} is a member's store at revision {}. If the member was writing or had crashed, later revisions are missing",
        path.display(),
        store.view().revision()
    ));
    Ok(())
}
