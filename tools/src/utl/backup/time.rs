//! Parses and prints the times of a backup, which count microseconds since 1970.

use std::time::Duration;

use chrono::{DateTime, FixedOffset, Local, NaiveDateTime};
use trilith_gocompat::parse_duration;
use trilith_telemetry::log_value::Timestamp;

/// The number of digits of a Unix time since 2001. Other numbers may be dates, years or milliseconds.
const UNIX_SECONDS_DIGITS: usize = 10;

pub(super) fn text(micros: u64) -> String {
    Timestamp::utc(Duration::from_micros(micros)).to_string()
}

/// Parses RFC 3339, its ordinary variants, Unix seconds, or `DURATION ago`. `now` counts from 1970. A time without a
/// zone is local. None if the text is invalid, or if daylight saving time skips or repeats it.
pub(super) fn parse(text: &str, now: Duration) -> Option<u64> {
    let text = text.trim().to_ascii_uppercase().replace(',', ".");
    if let Some(age) = text.strip_suffix(" AGO") {
        return now.checked_sub(parse_age(&age.to_ascii_lowercase())?)?.as_micros().try_into().ok();
    }

    let is_number = text.bytes().take_while(u8::is_ascii_digit).count() == UNIX_SECONDS_DIGITS;
    if let Some(seconds) = text.strip_prefix('@').or(is_number.then_some(&text)) {
        let time = NaiveDateTime::parse_from_str(seconds, "%s%.f").ok()?;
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

/// Parses a Go duration such as `1h30m`, or a whole number with a unit such as `2 days`.
fn parse_age(text: &str) -> Option<Duration> {
    let (count, unit) =
        text.split_at(text.find(|letter: char| !letter.is_ascii_digit()).filter(|at| *at > 0)?);
    let seconds = match unit.trim() {
        "s" | "sec" | "second" | "seconds" => 1,
        "m" | "min" | "minute" | "minutes" => 60,
        "h" | "hour" | "hours" => 60 * 60,
        "d" | "day" | "days" => 24 * 60 * 60,
        _ => return parse_duration(&text.replace(' ', "")).ok()?.non_negative(),
    };
    Some(Duration::from_secs(count.parse::<u64>().ok()?.checked_mul(seconds)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_spellings_of_a_time_are_accepted() {
        // 2026-03-02T12:30:00Z
        let parse = |text| parse(text, Duration::from_secs(1_772_454_600));
        for given in [
            "2026-03-01T12:30:00Z",
            " 2026-03-01t12:30:00z\r",
            "2026-03-01 12:30 UTC",
            "2026-03-01T13:30:00+01:00",
            "2026-03-01 07:00:00 -0530",
            "2026-03-01 14:30:00+02",
            "2026-03-01T12:30:00,000000999+00:00",
            "@1772368200",
            "1772368200",
            "1772368200.0",
            "1440m ago",
            "23h 59m60s ago",
            "24 hours ago",
            "1 Day ago",
        ] {
            assert_eq!(parse(given).map(text).as_deref(), Some("2026-03-01T12:30:00.000000Z"), "{given}");
        }
        assert_eq!(parse("@1.5"), Some(1_500_000));
        for given in
            ["", "yesterday", "12:30", "2026-02-30", "2026-03-01 12:30 CET", "2026-03-01 1:30 PM", "@-1"]
        {
            assert_eq!(parse(given), None, "{given}");
        }
        for given in
            ["20260301", "1772368200000", "10m", "10 ago", "-1m ago", "1 month ago", "99999 days ago"]
        {
            assert_eq!(parse(given), None, "{given}");
        }
    }
}
