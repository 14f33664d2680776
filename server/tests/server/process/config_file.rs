//! Members that are started from a configuration file.

use std::path::{Path, PathBuf};
use std::process::Command;

use trilith_testkit::{TempDir, free_address};

use crate::support::{Client, Member, block_on, spawn_command};

/// The log line that etcd writes as well.
const LOADED: &str = "loaded server configuration, other configuration command line flags and environment variables \
                      will be ignored if provided";

/// Writes a file and starts `etcd` with arguments and variables. `{FILE}` stands for the path of the file.
fn start(dir: &Path, text: impl AsRef<[u8]>, args: &[&str], env: &[(&str, &str)]) -> Member {
    let file = dir.join("etcd.conf");
    std::fs::write(&file, text).unwrap();
    let path = |text: &str| text.replace("{FILE}", file.to_str().unwrap());
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
    command.env_clear().args(args.iter().map(|arg| path(arg)));
    command.envs(env.iter().map(|(name, value)| (*name, path(value))));
    spawn_command(command, free_address())
}

fn data_dir(dir: &Path) -> PathBuf {
    dir.join("data")
}

#[test]
fn a_member_starts_from_a_file_and_ignores_flags_and_variables() {
    let dir = TempDir::new("config-file");
    let (data, client) = (data_dir(&dir), free_address());
    let yaml = format!(
        "\u{feff}# Written on Windows.\r\nname: windows\r\ndata-dir: {}\r\nlisten-peer-urls: http://127.0.0.1:0\r\n\
         listen-client-urls: http://{client}\r\nlisten-cleint-urls: http://127.0.0.1:1\r\n",
        data.display(),
    );
    let flags = ["--config-file={FILE}", "--name=flag", "--data-dir=/dev/null"];
    let member = start(&dir, yaml, &flags, &[("ETCD_NAME", "variable"), ("ETCD_NOPE", "1")]);
    let lines = member.wait_until_ready();
    let count = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
    assert_eq!(count(LOADED), 1, "{lines:#?}");
    assert!(count("\"name\":\"windows\"") > 0);
    assert_eq!(count("configuration file: unknown key listen-cleint-urls"), 1);
    assert_eq!(count("this flag is ignored"), 2);
    assert_eq!(count("environment variable\""), 0);
    block_on(async { assert_eq!(Client::connect(client).await.put("k", "v").await, 2) });
    member.stop();

    // The same configuration as JSON, selected by the environment variable.
    let json = format!(
        "{{\"name\": \"windows\", \"data-dir\": {data:?}, \"listen-peer-urls\": \"http://127.0.0.1:0\",
        \"listen-client-urls\": \"http://{client}\"}}"
    );
    let member = start(&dir, json, &[], &[("ETCD_CONFIG_FILE", "{FILE}"), ("ETCD_DATA_DIR", "/dev/null")]);
    member.wait_for(LOADED);
    member.wait_until_ready();
    block_on(async { assert_eq!(Client::connect(client).await.put("k", "v").await, 3) });
    member.stop();
}

#[test]
fn an_invalid_file_fails_startup_with_the_reason() {
    let dir = TempDir::new("config-file-refused");
    for (text, error) in [
        (
            &b"name: a\nmax-wals: many\n"[..],
            "line 2: max-wals must be a whole number that is not negative, not",
        ),
        (b"name: a\nclient-transport-security:\n\tauto-tls: true\n", "line 3: "),
        (b"name: a\n# caf\xe9\n", "line 2: byte 0xe9 is not valid in UTF-8: save the file as UTF-8"),
        (b"name: a\nmetrics: [\n", "line 3: "),
        (b"name: a\nlog-level: loud\n", "line 2: log-level: unrecognized level:"),
        (&[b'#'; (1 << 20) + 1], "it is larger than 1 MiB"),
    ] {
        let (code, lines) = start(&dir, text, &["--config-file", "{FILE}"], &[]).wait();
        assert_eq!((code, lines.len()), (Some(1), 1), "{lines:#?}");
        assert!(lines[0].contains("failed to verify flags") && lines[0].contains(error), "{lines:#?}");
    }
    let (code, lines) = start(&dir, "", &["--config-file={FILE}.none"], &[]).wait();
    assert!(code == Some(1) && lines[0].contains("etcd.conf.none: No such file or directory"), "{lines:#?}");
}
