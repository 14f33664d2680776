//! The time zone of log lines: the machine's, found as etcd finds it.

use std::path::Path;
use std::sync::OnceLock;

use tz::TimeZone;

/// The directories that are searched for time zone files.
const ZONEINFO_DIRS: [&str; 4] =
    ["/usr/share/zoneinfo", "/usr/share/lib/zoneinfo", "/usr/lib/locale/TZ", "/etc/zoneinfo"];

/// UTC until it is read.
static ZONE: OnceLock<TimeZone> = OnceLock::new();

/// Reads the zone, once, from the variable TZ or the machine's configuration.
pub fn read() {
    let tz_variable = std::env::var("TZ").ok();
    // An unknown zone falls back to UTC, as in etcd.
    let _ = find(tz_variable.as_deref()).map(|zone| ZONE.set(zone));
}

/// Seconds east of Greenwich at a time in seconds since 1970.
pub(super) fn offset_at(unix_seconds: u64) -> i64 {
    let local = ZONE.get().and_then(|zone| zone.find_local_time_type(unix_seconds as i64).ok());
    local.map_or(0, |local| i64::from(local.ut_offset()))
}

/// The zone that TZ names, or the machine's; None for UTC, and where there is no such zone.
fn find(tz_variable: Option<&str>) -> Option<TimeZone> {
    let read = |path: &Path| TimeZone::from_tz_data(&std::fs::read(path).ok()?).ok();
    match tz_variable.map(|name| name.strip_prefix(':').unwrap_or(name)) {
        None => read(Path::new("/etc/localtime")),
        Some("" | "UTC") => None,
        // An absolute path replaces the directory.
        Some(name) => ZONEINFO_DIRS.iter().find_map(|dir| read(&Path::new(dir).join(name))),
    }
}

#[cfg(test)]
mod tests {
    use trilith_testkit::TempDir;

    use super::*;

    /// A file of one zone, in version 2 of the format: no transitions, and the rule for all times after them.
    fn file(rule: &str) -> Vec<u8> {
        let header = [&b"TZif2"[..], &[0; 15], &[0; 16], &[0, 0, 0, 1, 0, 0, 0, 4]].concat();
        let data = [&3600_i32.to_be_bytes()[..], &[0, 0], b"CET\0"].concat();
        [&header, &data, &header, &data, format!("\n{rule}\n").as_bytes()].concat()
    }

    #[test]
    fn a_zone_is_found_by_its_path() {
        assert_eq!((find(Some("")), find(Some("UTC")), find(Some("No/Such"))), (None, None, None));
        let dir = TempDir::new("zone");
        let path = dir.join("CET");
        std::fs::write(&path, file("CET-1CEST,M3.5.0,M10.5.0/3")).unwrap();
        // The last minute of winter time and the first of summer time in 2031.
        for (at, offset) in [(1_932_598_740, 3600), (1_932_598_800, 7200)] {
            for tz_variable in [path.display().to_string(), format!(":{}", path.display())] {
                let zone = find(Some(&tz_variable)).unwrap();
                assert_eq!(zone.find_local_time_type(at).unwrap().ut_offset(), offset);
            }
        }
    }
}
