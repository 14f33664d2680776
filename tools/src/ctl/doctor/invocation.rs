//! Finds out how the user runs `etcdctl`, so that a printed command reaches the same cluster from the same shell.

use std::env;

use trilith_doctor::Etcdctl;
use trilith_gocompat::pflag::FlagSet;

use crate::ctl::{ENV_PREFIX, environment};

/// The flags for a connection, apart from the endpoints. None of them is a secret.
const CONNECTION_FLAGS: [&str; 9] = [
    "discovery-srv",
    "discovery-srv-name",
    "insecure-discovery",
    "insecure-transport",
    "insecure-skip-tls-verify",
    "cacert",
    "cert",
    "key",
    "dial-timeout",
];

pub(super) fn of(flags: &FlagSet) -> Etcdctl {
    let has_variable = |name: &str| {
        env::var_os(environment::variable(ENV_PREFIX, name)).is_some_and(|value| !value.is_empty())
    };
    // The shell still has its variables, and etcdctl refuses a flag beside its variable.
    let is_argument = |name: &str| flags.changed(name) && !has_variable(name);

    let program = env::args_os().next().unwrap_or_else(|| "etcdctl".into());
    let mut words = vec![program.to_string_lossy().into_owned()];
    for name in CONNECTION_FLAGS.into_iter().filter(|name| is_argument(name)) {
        words.push(format!("--{name}={}", flags.display(name)));
    }

    // A diagnosis ends up in tickets and logs, so it repeats no secret. Without its password, the command asks for it.
    let mut omits_secret = is_argument("password") || is_argument("auth-jwt-token");
    if is_argument("user") {
        let user = flags.string("user");
        let name = match user.split_once(':') {
            Some((name, _)) if flags.string("password").is_empty() => name,
            _ => user,
        };
        omits_secret |= name != user;
        words.push(format!("--user={name}"));
    }

    Etcdctl {
        words,
        has_endpoints_variable: has_variable("endpoints"),
        has_timeout_variable: has_variable("command-timeout"),
        omits_secret,
    }
}
