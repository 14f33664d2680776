//! Go's notations for durations, numbers, quoted strings and command lines. etcd is written in Go, so its flags, its
//! output and its error messages use them.
//!
//! The parsers accept what Go accepts, and their errors are Go's messages. No input makes them panic. The expected
//! values in the tests come from Go 1.26.
//!
//! etcd has two syntaxes for command lines: a member uses [`flag`], while the tools, `etcd gateway` and
//! `etcd grpc-proxy` use [`pflag`]. In both, a number of bytes may also have the spellings of [`size`].
#![forbid(unsafe_code)]

mod duration;
pub mod flag;
pub mod help;
pub mod json;
pub mod pflag;
mod quote;
pub mod size;
mod strconv;

pub use duration::{SignedDuration, format_duration, parse_duration};
pub use quote::{escape, quote, quote_protobuf, unquote_prefix};
pub use strconv::{NumError, format_float, parse_bool, parse_int, parse_uint, parse_uint32};

/// Go's message for an error of the operating system, such as `no such file or directory`.
pub fn os_error_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let mut chars = text.split(" (os error").next().unwrap_or_default().chars();
    chars.next().map(|first| first.to_ascii_lowercase()).into_iter().chain(chars).collect()
}
