//! The commands that a diagnosis may print.
//!
//! `tests/doctor-fixes` pastes each into a shell. It checks that the finding is gone, that no other has appeared, and
//! that all keys are there. Advice that cannot pass such a test is a comment.

use crate::text::{comment, shell_word};

/// The default of five seconds is too short to compact a large store.
const LONG_TIMEOUT: &str = "--command-timeout=30m";

/// How the reader of a diagnosis runs `etcdctl`.
#[derive(Debug, Clone)]
pub struct Etcdctl {
    /// The program, and its flags for a connection, apart from the endpoints. Neither is quoted.
    pub words: Vec<String>,
    /// Whether the environment sets `--endpoints`. `etcdctl` refuses a flag beside its variable.
    pub has_endpoints_variable: bool,
    /// The same for `--command-timeout`.
    pub has_timeout_variable: bool,
    /// Whether `words` leave out a password or a token that the cluster needs.
    pub omits_secret: bool,
}

impl Default for Etcdctl {
    fn default() -> Etcdctl {
        Etcdctl {
            words: vec!["etcdctl".to_owned()],
            has_endpoints_variable: false,
            has_timeout_variable: false,
            omits_secret: false,
        }
    }
}

/// A step of a fix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Only for a member that has never voted.
    RemoveMember {
        id: u64,
    },
    Compact {
        revision: u64,
    },
    DisarmAlarms,
}

impl Remedy {
    fn cost(self) -> Option<String> {
        match self {
            Remedy::RemoveMember { .. } => {
                Some("Cost: it can return only as a new member, with an empty data directory.".to_owned())
            }
            Remedy::Compact { revision } => Some(format!(
                "Cost: the history before revision {revision} is lost. Watchers that need it must start over, and \
                 undo needs a backup for it."
            )),
            Remedy::DisarmAlarms => None,
        }
    }

    fn command(self, etcdctl: &Etcdctl, endpoints: &[&str]) -> String {
        let (arguments, takes_long) = match self {
            Remedy::RemoveMember { id } => (format!("member remove {id:x}"), false),
            Remedy::Compact { revision } => (format!("compact --physical {revision}"), true),
            Remedy::DisarmAlarms => ("alarm disarm".to_owned(), false),
        };

        let mut words: Vec<String> = etcdctl.words.iter().map(|word| shell_word(word)).collect();
        if !endpoints.is_empty() {
            let endpoints = shell_word(&endpoints.join(","));
            if etcdctl.has_endpoints_variable {
                words.insert(0, format!("ETCDCTL_ENDPOINTS={endpoints}"));
            } else {
                words.push(format!("--endpoints={endpoints}"));
            }
        }
        words.push(arguments);
        if takes_long && !etcdctl.has_timeout_variable {
            words.push(LONG_TIMEOUT.to_owned());
        }
        words.join(" ")
    }
}

/// The costs of these steps as comments, and then their command.
pub(crate) fn lines(remedies: &[Remedy], etcdctl: &Etcdctl, endpoints: &[&str]) -> Vec<String> {
    let costs = remedies.iter().filter_map(|remedy| remedy.cost());
    let mut lines: Vec<String> = costs.map(|cost| comment(&cost)).collect();
    if etcdctl.omits_secret {
        lines.push(comment("The command lacks your password or token."));
    }

    // On one line, a failure ends the fix, and no prompt for a password reads the next step.
    let commands: Vec<String> = remedies.iter().map(|remedy| remedy.command(etcdctl, endpoints)).collect();
    lines.push(commands.join(" && "));
    lines
}
