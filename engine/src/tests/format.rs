//! The tables in `docs/format.md` have the same offsets as the code.

use crate::file::{meta, space};
use crate::page::{self, extent};

#[test]
fn the_tables_have_the_offsets_of_the_code() {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/format.md")).unwrap();
    let rows: Vec<Vec<&str>> = text
        .lines()
        .filter(|line| line.starts_with("| "))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    for (field, offset) in
        [page::LAYOUT, page::link::LAYOUT, page::encoded::LAYOUT, extent::LAYOUT, meta::LAYOUT, space::LAYOUT]
            .concat()
    {
        let found = rows
            .iter()
            .any(|row| row.len() == 3 && row[0] == offset.to_string() && row[2].starts_with(field));
        assert!(found, "docs/format.md has no row for {field:?} at {offset}");
    }
}
