//! Authentication: a user with a password, or a JWT token. All requests carry the resulting token.

use std::io::Write;

use http::HeaderValue;
use trilith_gocompat::pflag::FlagSet;

use crate::exit::Failure;
use crate::terminal::prompt_password;

/// The credentials from the flags.
#[derive(Clone, Debug, Default)]
pub(crate) enum Login {
    #[default]
    Anonymous,
    User {
        name: String,
        password: String,
    },
    Token(HeaderValue),
}

impl Login {
    /// Reads `--user`, `--password` and `--auth-jwt-token`, as far as the tool has these flags. A token takes
    /// precedence over a user. Prompts on `screen` for a missing password.
    ///
    /// # Errors
    /// Code 128: the token is malformed. Code 1: the password cannot be read.
    pub(crate) fn from_flags(flags: &FlagSet, screen: &mut dyn Write) -> Result<Login, Failure> {
        let text = |name: &str| if flags.has(name) { flags.string(name) } else { "" };
        let (user, password, token) = (text("user"), text("password"), text("auth-jwt-token"));
        if !token.is_empty() {
            return token_header(token).map(Login::Token).map_err(Failure::bad_args);
        }
        Login::user(user, password, screen, "Password: ")
    }

    /// Reads `name[:password]`, or a name and a separate password. Shows `prompt` if the password is missing.
    ///
    /// # Errors
    /// Code 1: the password cannot be read.
    pub(crate) fn user(
        user: &str,
        password: &str,
        screen: &mut dyn Write,
        prompt: &str,
    ) -> Result<Login, Failure> {
        if user.is_empty() {
            return Ok(Login::Anonymous);
        }
        let (name, password) = match user.split_once(':') {
            _ if !password.is_empty() => (user, password.to_owned()),
            Some((name, password)) => (name, password.to_owned()),
            None => (user, prompt_password(screen, prompt).map_err(Failure::error)?),
        };
        // As in etcd, an empty name or password means no authentication.
        if name.is_empty() || password.is_empty() {
            return Ok(Login::Anonymous);
        }
        Ok(Login::User { name: name.to_owned(), password })
    }
}

/// Converts a token to gRPC metadata.
///
/// # Errors
/// The token contains characters that metadata cannot have.
fn token_header(token: &str) -> Result<HeaderValue, String> {
    token.parse().map_err(|error| format!("the token cannot be sent: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::global_flags::GLOBAL_FLAGS;

    fn login(args: &[&str]) -> Result<Login, Failure> {
        let mut flags = FlagSet::new(&[GLOBAL_FLAGS]);
        let args: Vec<_> = args.iter().map(|arg| arg.as_bytes().to_vec()).collect();
        flags.parse(&args).unwrap();
        Login::from_flags(&flags, &mut std::io::sink())
    }

    #[test]
    fn the_password_comes_from_either_flag() {
        for (args, user) in [
            (&["--user=root:pw"][..], Some(("root", "pw"))),
            (&["--user=root:p:w"], Some(("root", "p:w"))),
            (&["--user=root", "--password=pw"], Some(("root", "pw"))),
            // With `--password`, the colon is part of the name.
            (&["--user=root:pw", "--password=pw"], Some(("root:pw", "pw"))),
            (&["--user=root:"], None),
            (&["--password=pw"], None),
            (&[], None),
        ] {
            let found = match login(args).unwrap() {
                Login::User { name, password } => Some((name, password)),
                _ => None,
            };
            assert_eq!(
                found,
                user.map(|(name, password)| (name.to_owned(), password.to_owned())),
                "{args:?}"
            );
        }
        assert!(matches!(login(&["--auth-jwt-token=a.b.c"]), Ok(Login::Token(_))));
        assert!(matches!(login(&["--auth-jwt-token=a", "--user=b:c"]), Ok(Login::Token(_))));
    }
}
