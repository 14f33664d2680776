//! Flags for the v2 API and its proxy.

use std::time::Duration;

use trilith_member::config::Retention;

use super::flags::{Flags, Note};

/// The shortest interval between two reads of the member list.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The configuration of the v2 API.
#[derive(Debug, Clone, Copy)]
pub struct V2 {
    /// --enable-v2: a member serves it.
    pub is_enabled: bool,
    /// Whether --proxy is `on` or `readonly`.
    pub is_proxy: bool,
    /// Whether --proxy is `readonly`.
    pub is_read_only: bool,
    /// --proxy-failure-wait
    pub failure_wait: Duration,
    /// --proxy-refresh-interval
    pub refresh_interval: Duration,
    /// --proxy-dial-timeout; None for 0.
    pub dial_timeout: Option<Duration>,
    /// --proxy-write-timeout; None for 0.
    pub write_timeout: Option<Duration>,
    /// --proxy-read-timeout; None for 0.
    pub read_timeout: Option<Duration>,
}

impl V2 {
    pub(super) fn read(flags: &mut Flags, retention: Retention) -> Result<V2, String> {
        let is_enabled = flags.bool("enable-v2");
        // Compaction cannot be undone and concerns v3 clients too, so the operator should choose its time.
        if is_enabled && retention == Retention::All && flags.string("proxy") == "off" {
            let text = "with --enable-v2, every write adds to the history, which v2 clients never compact; when \
                        theirs nearly fills the quota, the member compacts, for v3 clients too; to compact earlier, \
                        set --auto-compaction-retention, for example to 1h";
            flags.notes.push(Note::Warning(text.to_owned()));
        }

        let time = |name| flags.uint(name).map(Duration::from_millis);
        let limit = |name| time(name).map(|time| Some(time).filter(|time| !time.is_zero()));
        Ok(V2 {
            is_enabled,
            is_proxy: flags.string("proxy") != "off",
            is_read_only: flags.string("proxy") == "readonly",
            failure_wait: time("proxy-failure-wait")?,
            refresh_interval: time("proxy-refresh-interval")?.max(REFRESH_INTERVAL_MIN),
            dial_timeout: limit("proxy-dial-timeout")?,
            write_timeout: limit("proxy-write-timeout")?,
            read_timeout: limit("proxy-read-timeout")?,
        })
    }
}

/// Whether the process may run as a proxy, which advertises no URLs.
pub(super) fn may_be_proxy(flags: &Flags) -> bool {
    let may_fall_back =
        !flags.string("discovery").is_empty() && flags.string("discovery-fallback") == "proxy";
    flags.string("proxy") != "off" || may_fall_back
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::super::discovery::Discovery;
    use super::*;

    fn read(args: &[&str], env: &[(&str, &str)]) -> Config {
        let env = env.iter().map(|(name, value)| (name.into(), value.into()));
        Config::read(args.iter().map(Into::into), env, || Err("no route".to_owned())).unwrap()
    }

    #[test]
    fn flags_that_turn_nothing_on_get_no_warning() {
        let config =
            read(&["--enable-v2=false", "--proxy=off", "--discovery=", "--discovery-fallback=proxy"], &[]);
        assert!(!config.v2.is_enabled && !config.v2.is_proxy);
        assert_eq!(
            (config.verify_bootstrap(), config.discovery, config.notes),
            (Ok(()), Discovery::Off, Vec::new())
        );
    }

    #[test]
    fn a_variable_of_another_program_is_ignored() {
        let config = read(&[], &[("ETCD_PROXY", "http://example.com:3128")]);
        assert!(!config.v2.is_proxy);
        assert_eq!(
            config.notes,
            [Note::Warning("ETCD_PROXY has no effect: its value is invalid".to_owned())]
        );
    }

    #[test]
    fn a_history_without_compaction_gets_a_warning() {
        let notes = read(&["--enable-v2"], &[]).notes;
        assert!(matches!(&notes[..], [Note::Warning(text)] if text.contains("--auto-compaction-retention")));
        assert_eq!(read(&["--enable-v2", "--auto-compaction-retention=1h"], &[]).notes, []);
    }

    #[test]
    fn a_proxy_advertises_nothing() {
        let args = ["--proxy=readonly", "--listen-client-urls=http://127.0.0.1:1", "--proxy-read-timeout=7"];
        let v2 = read(&args, &[]).v2;
        assert!(v2.is_proxy && v2.is_read_only);
        assert_eq!(v2.read_timeout, Some(Duration::from_millis(7)));
    }

    #[test]
    fn any_other_source_of_the_cluster_replaces_the_discovery_url() {
        let url = "--discovery=http://127.0.0.1:1/token";
        assert_eq!(read(&[url], &[]).member.initial_cluster_token, "http://127.0.0.1:1/token");
        let config = read(&[url, "--initial-cluster=default=http://localhost:2380"], &[]);
        assert_eq!(
            (config.verify_bootstrap(), config.discovery, config.notes.len()),
            (Ok(()), Discovery::Off, 1)
        );
    }
}
