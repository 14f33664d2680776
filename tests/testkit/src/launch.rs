//! Builds the command that starts a member. etcd and Trilith take the same flags, so it serves for both.

use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A member's program, data directory and client address. The methods that return a command add its peer settings.
///
/// Each command has an empty environment, and the caller may append flags. The last occurrence of a flag wins.
#[derive(Debug, Clone)]
pub struct Launcher {
    /// The program, after the words of its wrapper.
    words: Vec<OsString>,
    data_dir: PathBuf,
    client: SocketAddr,
}

impl Launcher {
    /// Prepares a member that serves clients at `client`, without TLS.
    pub fn new(program: impl AsRef<OsStr>, data_dir: &Path, client: SocketAddr) -> Launcher {
        Launcher { words: vec![program.as_ref().to_owned()], data_dir: data_dir.to_owned(), client }
    }

    /// Runs the program through a wrapper such as `ip netns exec NAME`, which gets this process's `PATH`.
    pub fn through(mut self, wrapper: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Launcher {
        self.words.splice(..0, wrapper.into_iter().map(|word| word.as_ref().to_owned()));
        self
    }

    /// A member with etcd's default name and peer URL, and therefore its default ids. No peer can reach it.
    pub fn without_peers(&self) -> Command {
        let mut command = self.command();
        command.args(client_flags(&self.data_dir, self.client)).arg("--listen-peer-urls=http://127.0.0.1:0");
        command
    }

    /// The only member of a new cluster, which others can join at `peer`.
    pub fn alone(&self, peer: SocketAddr) -> Command {
        let mut command = self.in_cluster("default", peer);
        command.arg(format!("--initial-cluster=default=http://{peer}"));
        command
    }

    /// A member of a cluster. The caller adds `--initial-cluster`, or the flags for discovery.
    pub fn in_cluster(&self, name: &str, peer: SocketAddr) -> Command {
        let mut command = self.command();
        command.args(member_flags(name, &self.data_dir, self.client, peer));
        command
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.words[0]);
        command.args(&self.words[1..]).env_clear();
        if self.words.len() > 1 {
            command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        }
        command
    }
}

/// The flags that give a member its name, data directory and addresses.
pub fn member_flags(name: &str, data_dir: &Path, client: SocketAddr, peer: SocketAddr) -> Vec<String> {
    let mut flags = vec![format!("--name={name}")];
    flags.extend(client_flags(data_dir, client));
    flags.push(format!("--listen-peer-urls=http://{peer}"));
    flags.push(format!("--initial-advertise-peer-urls=http://{peer}"));
    flags
}

fn client_flags(data_dir: &Path, client: SocketAddr) -> [String; 3] {
    [
        format!("--data-dir={}", data_dir.display()),
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
    ]
}
