//! The differences between two strings, as a unified diff. The result depends on no clock.

use similar::udiff::UnifiedHunkHeader;
use similar::{Algorithm, DiffOp, capture_diff_slices, group_diff_ops};

/// The unchanged lines before and after a change.
const CONTEXT_LINES: usize = 3;
/// If the two strings have more lines between their first and last difference, those count as replaced. The search
/// for common lines takes more than linear time.
const SEARCHED_LINES_MAX: usize = 20_000;

/// The hunks that turn `old` into `new`, without file names. Each line ends with a line feed. Empty if the strings are
/// equal.
///
/// A string that ends with a line feed has an empty last line, so that difference shows too.
pub fn diff(old: &str, new: &str) -> String {
    let [old, new] = [old, new].map(|text| Vec::from_iter(text.split('\n').filter(|_| !text.is_empty())));
    let mut out = String::new();

    for hunk in group_diff_ops(operations(&old, &new), CONTEXT_LINES) {
        out += &format!("{}\n", UnifiedHunkHeader::new(&hunk));
        for operation in hunk {
            if matches!(operation, DiffOp::Equal { .. }) {
                push_lines(&mut out, ' ', &old[operation.old_range()]);
            } else {
                push_lines(&mut out, '-', &old[operation.old_range()]);
                push_lines(&mut out, '+', &new[operation.new_range()]);
            }
        }
    }
    out
}

fn operations(old: &[&str], new: &[&str]) -> Vec<DiffOp> {
    let head = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    let tails = old[head..].iter().rev().zip(new[head..].iter().rev());
    let tail = tails.take_while(|(old, new)| old == new).count();
    let (old_len, new_len) = (old.len() - head - tail, new.len() - head - tail);
    if old_len + new_len <= SEARCHED_LINES_MAX {
        return capture_diff_slices(Algorithm::Myers, old, new);
    }

    vec![
        DiffOp::Equal { old_index: 0, new_index: 0, len: head },
        DiffOp::Replace { old_index: head, old_len, new_index: head, new_len },
        DiffOp::Equal { old_index: head + old_len, new_index: head + new_len, len: tail },
    ]
}

fn push_lines(out: &mut String, sign: char, lines: &[&str]) {
    out.extend(lines.iter().map(|line| format!("{sign}{line}\n")));
}
