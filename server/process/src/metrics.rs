//! Metrics of the process, read from `/proc`.

use rustix::process::Resource;

/// The unit of times in `/proc`, which does not depend on the kernel's own clock.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the metrics by name. Values that cannot be read are omitted.
pub fn all() -> Vec<(&'static str, f64)> {
    let mut found = Vec::new();
    let mut add = |name, value: Option<f64>| found.extend(value.map(|value| (name, value)));
    let limit = |resource| rustix::process::getrlimit(resource).current.map(|limit| limit as f64);

    // The directory that is read here has an open descriptor itself.
    let files = std::fs::read_dir("/proc/self/fd").ok().map(|files| files.count().saturating_sub(1) as f64);
    let files_max = limit(Resource::Nofile);
    add("os_fd_used", files);
    add("os_fd_limit", files_max);
    add("process_open_fds", files);
    add("process_max_fds", files_max);
    // Without a limit Go shows the largest number there is.
    add("process_virtual_memory_max_bytes", Some(limit(Resource::As).unwrap_or(u64::MAX as f64)));

    let stat = read("/proc/self/stat");
    let stat = stat.as_deref().map(Stat::parse);
    add("process_cpu_seconds_total", stat.as_ref().and_then(Stat::cpu_seconds));
    add("process_start_time_seconds", stat.as_ref().and_then(Stat::start));
    add("process_virtual_memory_bytes", stat.as_ref().and_then(|stat| stat.field(23)));
    add("process_resident_memory_bytes", crate::memory::resident().map(|bytes| bytes as f64));

    let netstat = read("/proc/self/net/netstat");
    let octets = |name| netstat.as_deref().and_then(|text| ip_octets(text, name));
    add("process_network_receive_bytes_total", octets("InOctets"));
    add("process_network_transmit_bytes_total", octets("OutOctets"));
    found
}

fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The fields of `/proc/self/stat` after the process name, which may itself contain spaces and parentheses.
struct Stat<'t>(Vec<&'t str>);

impl Stat<'_> {
    fn parse(text: &str) -> Stat<'_> {
        let fields = text.rfind(')').map_or("", |end| &text[end + 1..]);
        Stat(fields.split_whitespace().collect())
    }

    /// A field by its number in proc(5).
    fn field(&self, number: usize) -> Option<f64> {
        self.0.get(number - 3)?.parse().ok()
    }

    fn cpu_seconds(&self) -> Option<f64> {
        Some((self.field(14)? + self.field(15)?) / TICKS_PER_SECOND)
    }

    /// The start of the process in Unix time.
    fn start(&self) -> Option<f64> {
        let machine = read("/proc/stat")?;
        let boot =
            machine.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse::<f64>().ok()?;
        Some(boot + self.field(22)? / TICKS_PER_SECOND)
    }
}

/// Reads a counter. The first line with `IpExt:` has the names, the second the values.
fn ip_octets(netstat: &str, name: &str) -> Option<f64> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let at = lines.next()?.split_whitespace().position(|other| other == name)?;
    lines.next()?.split_whitespace().nth(at)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let stat = Stat::parse("7 (a b) c) S 1 7 7 0 -1 0 0 0 0 0 250 50 0 0 20 0 1 0 1000 4096 3 0");
        assert_eq!(
            (stat.cpu_seconds(), stat.field(22), stat.field(23)),
            (Some(3.0), Some(1000.0), Some(4096.0))
        );
        let netstat = "TcpExt: A\nTcpExt: 1\nIpExt: InNoRoutes InOctets OutOctets\nIpExt: 0 17 4\n";
        assert_eq!(ip_octets(netstat, "OutOctets"), Some(4.0));
        assert!(all().len() >= 10, "{:?}", all());
    }
}
