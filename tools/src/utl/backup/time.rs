//! Parses and prints the times of a backup, which count microseconds since 1970.

use std::time::Duration;

use chrono::{DateTime, FixedOffset, Local, NaiveDateTime};

use crate::gotext::timestamp;

pub(super) fn text(micros: u64) -> String {
    timestamp(Duration::from_micros(micros))
}

/// Parses RFC 3339, its ordinary variants, or `@SECONDS`. A time without a zone is local. None if the text is invalid,
/// or if daylight saving time skips or repeats it.
pub(super) fn parse(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_uppercase().replace(',', ".");
    if text.starts_with('@') {
        let time = NaiveDateTime::parse_from_str(&text, "@%s%.f").ok()?;
        return time.and_utc().timestamp_micros().try_into().ok();
    }
    let (date, time) = text.split_once(['T', ' ']).unwrap_or((&text, "00:00"));
    let text = format!("{date} {time}");
    let formats = ["%F %T%.f", "%F %R"];
    let (time, zone) =
        formats.iter().find_map(|format| NaiveDateTime::parse_and_remainder(&text, format).ok())?;
    let time: DateTime<FixedOffset> = match zone.trim() {
        "" => time.and_local_timezone(Local).single()?.into(),
        "Z" | "UTC" | "GMT" => time.and_utc().into(),
        offset => DateTime::parse_from_str(&format!("{time} {offset}"), "%F %T%.f %#z").ok()?,
    };
    time.timestamp_micros().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_spellings_of_a_time_are_accepted() {
        for given in [
            "2026-03-01T12:30:00Z",
            " 2026-03-01t12:30:00z\r",
            "2026-03-01 12:30 UTC",
            "2026-03-01T13:30:00+01:00",
            "2026-03-01 07:00:00 -0530",
            "2026-03-01 14:30:00+02",
            "2026-03-01T12:30:00,000000999+00:00",
            "@1772368200",
        ] {
            assert_eq!(parse(given).map(text).as_deref(), Some("2026-03-01T12:30:00.000000Z"), "{given}");
        }
        assert_eq!(parse("@1.5"), Some(1_500_000));
        for given in
            ["", "yesterday", "12:30", "2026-02-30", "2026-03-01 12:30 CET", "2026-03-01 1:30 PM", "@-1"]
        {
            assert_eq!(parse(given), None, "{given}");
        }
    }
}
