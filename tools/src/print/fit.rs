//! Fits the tables of Trilith's own commands into a terminal. Long cells continue on further lines.

/// A column is not narrowed below this width.
const COLUMN_CHARS_MIN: usize = 20;
/// No column is wider, since a longer cell would widen every row.
pub(crate) const CELL_CHARS_MAX: usize = 400;
/// Follows each character that takes two places, so that counting characters gives widths. No cell contains it.
const FILLER: char = '\0';

/// Formats printable cells with `layout`, for a terminal of this width. A table with too many columns becomes a
/// paragraph for each row.
pub(crate) fn fit(
    titles: &[&str],
    rows: &[Vec<String>],
    terminal_width: Option<usize>,
    layout: impl Fn(&[&str], &[Vec<String>]) -> String,
) -> String {
    let Some(limit) = terminal_width else { return layout(titles, rows) };
    let rows =
        Vec::from_iter(rows.iter().map(|row| Vec::from_iter(row.iter().map(|cell| with_fillers(cell)))));

    let widest = |at: usize| rows.iter().map(|row| width(&row[at])).fold(width(titles[at]), usize::max);
    let widths = Vec::from_iter((0..titles.len()).map(widest));
    let fits = |cap: &usize| {
        let widest_row = widths.iter().map(|width| "x".repeat(*width.min(cap))).collect();
        layout(titles, &[widest_row]).lines().all(|line| width(line) <= limit)
    };

    let text = match (COLUMN_CHARS_MIN..=limit.min(CELL_CHARS_MAX)).rev().find(fits) {
        Some(cap) => layout(titles, &Vec::from_iter(rows.iter().flat_map(|row| wrap_row(row, cap)))),
        None => Vec::from_iter(rows.iter().map(|row| paragraph(titles, row, limit))).join("\n"),
    };
    text.replace(FILLER, "")
}

fn width(text: &str) -> usize {
    text.chars().count()
}

/// Whether a character is in one of the main blocks of East Asian scripts and of emoji.
fn is_wide(letter: char) -> bool {
    matches!(u32::from(letter), 0x1100..=0x115f | 0x2e80..=0xd7a3 | 0xf900..=0xfaff | 0xff00..=0xff60 | 0x1f300..)
}

fn with_fillers(cell: &str) -> String {
    cell.chars().flat_map(|letter| [Some(letter), is_wide(letter).then_some(FILLER)]).flatten().collect()
}

/// Splits a string into lines, at least one. A line ends with a space or a slash if its second half has one.
fn wrap(mut text: &str, limit: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    while let Some((end, _)) = text.char_indices().nth(limit.max(2)) {
        let line = text[..end].strip_suffix(is_wide).unwrap_or(&text[..end]);
        let end = line.rfind([' ', '/']).filter(|at| *at >= end / 2).map_or(line.len(), |at| at + 1);
        lines.push(&text[..end]);
        text = &text[end..];
    }
    lines.push(text);
    lines
}

fn wrap_row(row: &[String], limit: usize) -> Vec<Vec<String>> {
    let cells = Vec::from_iter(row.iter().map(|cell| wrap(cell, limit)));
    let line = |at: usize| cells.iter().map(|cell| cell.get(at).copied().unwrap_or("").to_owned()).collect();
    (0..cells.iter().map(Vec::len).max().unwrap_or(0)).map(line).collect()
}

/// Formats each cell that is not empty after its title, with as many on a line as fit.
fn paragraph(titles: &[&str], row: &[String], limit: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for (title, cell) in titles.iter().zip(row).filter(|(_, cell)| !cell.is_empty()) {
        let field = if title.is_empty() { cell.clone() } else { format!("{title}: {cell}") };
        match lines.last_mut() {
            Some(line) if width(line) + 2 + width(&field) <= limit => line.extend(["  ", &field]),
            _ => lines.extend(wrap(&field, limit).into_iter().map(str::to_owned)),
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::print::draw;

    #[test]
    fn every_width_is_kept_and_no_character_is_lost() {
        let (titles, rows) = (["N", "KEY", "VALUE"], [vec!["1".into(), "k/kk".repeat(20), "値".repeat(30)]]);
        for limit in 2..170 {
            let text = fit(&titles, &rows, Some(limit), draw);
            assert!(text.lines().all(|line| width(&with_fillers(line)) <= limit), "{limit}:\n{text}");
            assert_eq!(['k', '値'].map(|letter| text.matches(letter).count()), [60, 30]);
            assert_eq!(text.contains('│'), limit >= 51);
        }
        assert_eq!(fit(&titles, &rows, None, draw), draw(&titles, &rows));
    }
}
