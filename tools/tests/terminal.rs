//! `etcdctl` as a person uses it: typed into a shell in tmux, against a real etcd.

mod real_etcd;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use real_etcd::Etcd;

/// A tmux server on a private socket, with one shell. The prompt shows the last exit code, as in `[0]$`.
struct Terminal {
    socket: PathBuf,
}

impl Terminal {
    fn open(etcd: &Etcd, name: &str, columns: u16) -> Terminal {
        let terminal = Terminal { socket: etcd.dir.join(name) };
        let tools = Path::new(env!("CARGO_BIN_EXE_etcdctl")).parent().expect("a directory");
        let path = format!("PATH={}:/usr/bin:/bin", tools.display());
        let endpoints = format!("ETCDCTL_ENDPOINTS={}", etcd.endpoint);
        let (columns, dir) = (columns.to_string(), etcd.dir.display().to_string());
        // Unlike bash, dash does not repair the terminal's settings after a command.
        let shell = ["env", &path, &endpoints, "PS1=[$?]$ ", "dash", "-i"];
        terminal.tmux(&[&["new-session", "-d", "-x", &columns, "-y", "60", "-c", &dir][..], &shell].concat());
        terminal.ends_with("[0]$");
        terminal
    }

    fn command(&self) -> Command {
        let mut command = Command::new("tmux");
        command
            .env_remove("NO_COLOR")
            .env("LC_ALL", "C.UTF-8")
            .args(["-f", "/dev/null", "-S"])
            .arg(&self.socket);
        command
    }

    fn tmux(&self, args: &[&str]) -> String {
        let output = self.command().args(args).output().expect("tmux is installed");
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    fn enter(&self, line: &str) -> &Terminal {
        self.tmux(&["send-keys", "-l", &format!("{line}\n")]);
        self
    }

    fn press(&self, key: &str) -> &Terminal {
        self.tmux(&["send-keys", key]);
        self
    }

    fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"]).trim_end().to_owned()
    }

    /// Runs a command that succeeds. Returns all that the terminal received, including what was erased again.
    fn record(&self, command: &str, log: &Path) -> String {
        self.tmux(&["pipe-pane", &format!("cat >'{}'", log.display())]);
        self.enter(command);
        wait("prompt", || std::fs::read_to_string(log).unwrap_or_default(), |text| text.contains("[0]$"))
    }

    fn shows(&self, text: &str) -> String {
        wait(text, || self.screen(), |screen| screen.contains(text))
    }

    fn ends_with(&self, text: &str) -> String {
        wait(text, || self.screen(), |screen| screen.ends_with(text))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.command().arg("kill-server").output();
    }
}

/// Polls `read` until its text passes `is_done`, and returns that text.
fn wait(what: &str, read: impl Fn() -> String, is_done: impl Fn(&str) -> bool) -> String {
    let started = Instant::now();
    loop {
        let text = read();
        if is_done(&text) {
            return text;
        }
        assert!(started.elapsed() < Duration::from_secs(30), "no {what:?} in:\n{text}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn start() -> (Etcd, Terminal) {
    let etcd = Etcd::start_with("terminal", &["--unsafe-no-fsync", "--bcrypt-cost=4"], Vec::new());
    let terminal = Terminal::open(&etcd, "tmux", 160);
    (etcd, terminal)
}

#[test]
#[ignore = "needs a real etcd and tmux"]
fn transactions_and_watches_are_interactive() {
    let (etcd, terminal) = start();
    terminal.enter("etcdctl txn -i").ends_with("compares:");
    terminal.enter("mod(\"k\") = \"0\"\n").ends_with("success requests (get, put, del):");
    terminal.enter("put k \"a b\"\n").ends_with("failure requests (get, put, del):");
    terminal.enter("get k\n").ends_with("SUCCESS\n\nOK\n[0]$");
    terminal.enter("etcdctl watch -i").enter("watch k --rev=2").ends_with("PUT\nk\na b");
    terminal.enter("nonsense").ends_with("Invalid command nonsense (only support watch)");
    etcd.prepare(&["del", "k"]);
    terminal.ends_with("DELETE\nk");
    terminal.enter("progress").ends_with("progress notify: 3");
    terminal.press("C-d").ends_with("Error: error reading watch request line: EOF\n[3]$");
    terminal.enter("etcdctl member lst").ends_with("list\n[0]$");
    terminal.shows("Did you mean this?");
}

#[test]
#[ignore = "needs a real etcd and tmux"]
fn passwords_are_hidden_and_the_echo_returns() {
    let (etcd, terminal) = start();
    terminal.enter("stty -g >before; etcdctl user add root").ends_with("Password of root:");
    terminal.enter("two words").ends_with("again for confirmation:");
    terminal.enter("two words").ends_with("User root created\n[0]$");
    etcd.prepare(&["auth", "enable"]);
    etcd.prepare(&["--user=root:two words", "put", "k", "v"]);
    terminal.enter("etcdctl --user root get k").ends_with("Password:");
    terminal.enter("two words").ends_with("k\nv\n[0]$");
    terminal.enter("etcdctl user passwd root").ends_with("Password of root:");
    terminal.press("words").press("C-c").ends_with("[130]$");
    let screen = terminal.enter("stty -g | cmp before").ends_with("stty -g | cmp before\n[0]$");
    assert!(!screen.contains("words"), "{screen}");
}

#[test]
#[ignore = "needs a real etcd and tmux"]
fn ctrl_c_hands_over_locks_and_elections() {
    let (etcd, first) = start();
    let second = Terminal::open(&etcd, "second", 80);
    for (command, prefix) in [("etcdctl lock l", "l/"), ("etcdctl elect e me", "e/")] {
        let keys = || etcd.prepare(&["get", "--prefix", prefix]);
        let contenders = |count| wait("contenders", keys, |keys| keys.matches(prefix).count() == count);
        first.enter(command).shows(prefix);
        second.enter(command);
        contenders(2);
        second.press("C-c").ends_with("Error: context canceled\n[1]$");
        assert_eq!(keys().matches(prefix).count(), 1);
        second.enter(command);
        contenders(2);
        assert!(!second.screen().contains(prefix));
        first.press("C-c").ends_with("[0]$");
        second.shows(prefix);
        second.press("C-c").ends_with("[0]$");
        assert_eq!(keys(), "");
    }
    first.enter("etcdctl lock l -- head -v /dev/tty").ends_with("<==");
    first.press("C-c").ends_with("Error: signal: interrupt\n[255]$");
    assert_eq!(etcd.prepare(&["get", "--prefix", "l/"]), "");
}

#[test]
#[ignore = "needs a real etcd and tmux"]
fn progress_bars_appear_only_where_they_are_wanted() {
    let (etcd, terminal) = start();
    for (at, setting) in ["", "NO_COLOR=1", "TERM=dumb", "2>log"].into_iter().enumerate() {
        let log = etcd.dir.join(format!("received-{at}"));
        let text = terminal.record(&format!("{setting} etcdctl snapshot save file"), &log);
        assert_eq!([text.contains(['█', '░']), text.contains('\x1b')], [setting.is_empty(); 2], "{text:?}");
        let is_labelled = ["saving the snapshot: ", "B of ", " left"].iter().all(|part| text.contains(part));
        assert_eq!(is_labelled, setting.is_empty(), "{text:?}");
    }
    assert!(!terminal.screen().contains(['█', '░']));
}

#[test]
#[ignore = "needs a real etcd and tmux"]
fn the_readers_of_a_snapshot_say_what_their_bars_count() {
    let (etcd, terminal) = start();
    // A bar moves in steps of a MiB.
    let value = "v".repeat(100_000);
    for _ in 0..40 {
        etcd.prepare(&["put", "k", &value]);
    }
    let file = etcd.dir.join("file");
    etcd.prepare(&["snapshot", "save", &file.display().to_string()]);
    let total = format!("B of {:.2} MB", file.metadata().expect("a file").len() as f64 / 1e6);

    for (command, label) in [
        ("snapshot status file", "checking the snapshot"),
        ("snapshot status - <file", "unpacking the snapshot"),
        ("snapshot restore file --data-dir restored", "restoring the snapshot"),
        ("hashkv file", "hashing the snapshot"),
    ] {
        let text = terminal.record(&format!("etcdutl {command}"), &etcd.dir.join(label));
        let is_bar = |line: &str| line.contains(&format!("{label}: ")) && line.contains(&total);
        assert!(text.split('\r').any(is_bar), "{text:?}");
    }
}

#[test]
#[ignore = "needs a real etcd and tmux"]
fn a_table_wider_than_the_window_becomes_records() {
    let (etcd, wide) = start();
    let table = etcd.prepare(&["member", "list", "-w", "table"]);
    wide.enter("etcdctl member list -w table").shows(&table);
    let narrow = Terminal::open(&etcd, "narrow", 50);
    let end = format!("\nCLIENT ADDRS │ http://{}\nIS LEARNER   │ false\n[0]$", etcd.endpoint);
    narrow.enter("etcdctl member list -w table").ends_with(&end);
    narrow.enter("etcdctl member list -w table >out").ends_with(">out\n[0]$");
    assert_eq!(std::fs::read_to_string(etcd.dir.join("out")).expect("a file"), table);
}
