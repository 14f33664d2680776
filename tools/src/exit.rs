//! The error of a failed tool: one of etcd's exit codes, and the text after `Error: `.

use std::fmt::Display;

/// Why a tool failed.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    /// The process's exit code.
    pub code: u8,
    /// The text to print after `Error: `. If it is empty, the error has already been printed.
    pub text: String,
}

impl Failure {
    fn new(code: u8, text: impl Display) -> Failure {
        Failure { code, text: text.to_string() }
    }

    /// Code 1: the request failed, or a flag is wrong.
    pub fn error(text: impl Display) -> Failure {
        Failure::new(1, text)
    }

    /// Code 2: no connection, or a broken stream.
    pub fn bad_connection(text: impl Display) -> Failure {
        Failure::new(2, text)
    }

    /// Code 3: standard input has no valid request.
    pub fn invalid_input(text: impl Display) -> Failure {
        Failure::new(3, text)
    }

    /// Code 4: an unsupported feature or output format.
    pub fn bad_feature(text: impl Display) -> Failure {
        Failure::new(4, text)
    }

    /// Code 5: a long-running operation was interrupted, for example by the server.
    pub fn interrupted(text: impl Display) -> Failure {
        Failure::new(5, text)
    }

    /// Code 6: standard input or output failed.
    pub fn io(text: impl Display) -> Failure {
        Failure::new(6, text)
    }

    /// A failed write to standard output: code 6. A closed pipe has no text and code 141, which is what a shell
    /// reports when SIGPIPE ends one of etcd's tools.
    pub fn output(error: &std::io::Error) -> Failure {
        match error.kind() {
            std::io::ErrorKind::BrokenPipe => Failure::silent(141),
            _ => Failure::io(format_args!("standard output: {error}")),
        }
    }

    /// Code 128: wrong arguments.
    pub fn bad_args(text: impl Display) -> Failure {
        Failure::new(128, text)
    }

    /// A code without a text, for errors that have already been printed.
    pub fn silent(code: u8) -> Failure {
        Failure::new(code, "")
    }
}
