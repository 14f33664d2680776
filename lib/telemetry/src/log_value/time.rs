//! Formats times like the log lines of etcd.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tz::UtcDateTime;

use super::zone;

/// Later times are shown as this one, which is a billion years away. The calendar ends after 2^31 years.
const SECONDS_MAX: u64 = 1 << 55;

/// The wall clock, for reports. No decision may depend on it.
pub fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The local time `elapsed` ago, formatted for log lines.
pub fn time_before(elapsed: Duration) -> String {
    Timestamp::local(unix_time().saturating_sub(elapsed)).to_string()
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
        let time = UtcDateTime::from_timespec(seconds.min(SECONDS_MAX).cast_signed(), 0);
        let time = time.expect("the calendar reaches beyond SECONDS_MAX");
        write!(f, "{:04}-{:02}-{:02}T", time.year(), time.month(), time.month_day())?;
        write!(f, "{:02}:{:02}:{:02}", time.hour(), time.minute(), time.second())?;
        write!(f, ".{:06}", self.since_epoch.subsec_micros())?;

        let (sign, minutes) = (if self.offset < 0 { '-' } else { '+' }, self.offset.unsigned_abs() / 60);
        match self.offset {
            0 => f.write_str("Z"),
            _ => write!(f, "{sign}{:02}{:02}", minutes / 60, minutes % 60),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps() {
        for (micros, offset, text) in [
            (0, 0, "1970-01-01T00:00:00.000000Z"),
            (951_782_399_000_007, 0, "2000-02-28T23:59:59.000007Z"),
            (951_782_400_000_000, 0, "2000-02-29T00:00:00.000000Z"),
            (1_709_251_199_999_999, 0, "2024-02-29T23:59:59.999999Z"),
            (1_797_730_090_389_444, 0, "2026-12-20T01:28:10.389444Z"),
            (1_798_761_599_000_000, 0, "2026-12-31T23:59:59.000000Z"),
            (4_102_444_800_000_001, 0, "2100-01-01T00:00:00.000001Z"),
            (4_107_542_400_000_000, 0, "2100-03-01T00:00:00.000000Z"),
            (951_782_400_000_000, 3600, "2000-02-29T01:00:00.000000+0100"),
            (951_782_400_000_000, -12_600, "2000-02-28T20:30:00.000000-0330"),
        ] {
            let time = Timestamp { since_epoch: Duration::from_micros(micros), offset };
            assert_eq!(time.to_string(), text);
        }
        assert!(Timestamp::utc(Duration::MAX).to_string().ends_with('Z'));
    }
}
