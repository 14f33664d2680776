//! Times and durations in Go's notation.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::zone;

/// The local time `elapsed` ago, formatted for log lines.
pub fn time_before(elapsed: Duration) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::local(now.saturating_sub(elapsed)).to_string()
}

/// A duration as Go prints it: `1.374282ms`, `2s`, `1m30s`.
pub fn duration(time: Duration) -> String {
    let decimal = |value: u128, unit: u128| {
        let digits = unit.ilog10() as usize;
        let text = format!("{}.{:0digits$}", value / unit, value % unit);
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    let nanos = time.as_nanos();
    let (minutes, rest) = (nanos / 60_000_000_000, nanos % 60_000_000_000);
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", decimal(nanos, 1_000)),
        1_000_000..1_000_000_000 => format!("{}ms", decimal(nanos, 1_000_000)),
        _ if minutes == 0 => format!("{}s", decimal(rest, 1_000_000_000)),
        _ if minutes < 60 => format!("{minutes}m{}s", decimal(rest, 1_000_000_000)),
        _ => format!("{}h{}m{}s", minutes / 60, minutes % 60, decimal(rest, 1_000_000_000)),
    }
}

/// A time as `2006-01-02T15:04:05.000000Z0700` in Go's notation: `Z` for UTC, otherwise the offset as `+0100`.
#[derive(Debug, Clone, Copy)]
pub struct Timestamp {
    since_epoch: Duration,
    /// Seconds east of Greenwich.
    offset: i64,
}

impl Timestamp {
    /// In UTC.
    pub fn utc(since_epoch: Duration) -> Timestamp {
        Timestamp { since_epoch, offset: 0 }
    }

    /// In the time zone of this machine, as in etcd's logs.
    pub fn local(since_epoch: Duration) -> Timestamp {
        Timestamp { since_epoch, offset: zone::offset_at(since_epoch.as_secs()) }
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.since_epoch.as_secs().saturating_add_signed(self.offset);
        let micros = self.since_epoch.subsec_micros();
        let (year, month, day) = date(seconds / 86_400);
        let second_of_day = seconds % 86_400;
        let (hour, minute, second) = (second_of_day / 3600, second_of_day / 60 % 60, second_of_day % 60);
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}")?;
        let (sign, minutes) = (if self.offset < 0 { '-' } else { '+' }, self.offset.unsigned_abs() / 60);
        match self.offset {
            0 => f.write_str("Z"),
            _ => write!(f, "{sign}{:02}{:02}", minutes / 60, minutes % 60),
        }
    }
}

/// Gregorian date of a day counted from 1970-01-01. Years are counted from March, so that a leap day comes last.
fn date(days: u64) -> (u64, u64, u64) {
    let days = days + 719_468;
    let era = days / 146_097;
    let day_of_era = days % 146_097;
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    (era * 400 + year_of_era + u64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps() {
        for (micros, offset, text) in [
            (0, 0, "1970-01-01T00:00:00.000000Z"),
            (951_782_400_000_000, 0, "2000-02-29T00:00:00.000000Z"),
            (1_709_251_199_999_999, 0, "2024-02-29T23:59:59.999999Z"),
            (4_102_444_800_000_001, 0, "2100-01-01T00:00:00.000001Z"),
            (951_782_400_000_000, 3600, "2000-02-29T01:00:00.000000+0100"),
            (951_782_400_000_000, -12_600, "2000-02-28T20:30:00.000000-0330"),
        ] {
            let time = Timestamp { since_epoch: Duration::from_micros(micros), offset };
            assert_eq!(time.to_string(), text);
        }
    }

    #[test]
    fn durations_are_formatted_as_in_go() {
        for (nanos, text) in [
            (0, "0s"),
            (999, "999ns"),
            (1_500, "1.5µs"),
            (300_000_000, "300ms"),
            (1_000_000_001, "1.000000001s"),
            (90_500_000_000, "1m30.5s"),
            (3_600_000_000_000, "1h0m0s"),
        ] {
            assert_eq!(duration(Duration::from_nanos(nanos)), text);
        }
    }
}
