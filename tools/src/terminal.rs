//! Writes to standard output and standard error, and reads from standard input. Errors when writing are reported for
//! standard output, and ignored for standard error.

use std::fmt::Arguments;
use std::io::{self, IsTerminal, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use indicatif::{ProgressBar, ProgressDrawTarget};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::exit::Failure;
use crate::gojson::{Object, object};
use crate::gotext::timestamp;

/// Writes to standard output, and flushes it.
///
/// # Errors
/// See [`Failure::output`].
pub(crate) fn print_out(text: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    let outcome = out.write_all(text).and_then(|()| out.flush());
    outcome.map_err(|error| Failure::output(&error))
}

/// Creates a progress bar of `len` steps on standard error. It is hidden unless that is a terminal, and with
/// `NO_COLOR` or `TERM=dumb`.
pub(crate) fn progress_bar(len: u64) -> ProgressBar {
    let variable = |name| std::env::var_os(name).unwrap_or_default();
    let visible = io::stderr().is_terminal() && variable("NO_COLOR").is_empty() && variable("TERM") != "dumb";
    let target = if visible { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
    ProgressBar::with_draw_target(Some(len), target)
}

/// Prompts for a password, and reads it without echo. If standard input is not a terminal, reads its next line.
///
/// # Errors
/// The terminal or standard input fails.
pub(crate) fn prompt_password(prompt: &str) -> io::Result<String> {
    let stdin = io::stdin();
    let mut out = io::stdout().lock();
    out.write_all(prompt.as_bytes())?;
    out.flush()?;
    let original = tcgetattr(&stdin).ok();
    if let Some(original) = &original {
        let mut hidden = original.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&stdin, OptionalActions::Flush, &hidden)?;
    }
    let line = read_line();
    if let Some(original) = &original {
        tcsetattr(&stdin, OptionalActions::Now, original)?;
    }
    out.write_all(b"\n")?;
    out.flush()?;
    line
}

/// Reads a line from standard input, without the line break. Empty at the end of the input.
///
/// # Errors
/// Standard input cannot be read, or the line is not UTF-8.
pub(crate) fn read_line() -> io::Result<String> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Writes a line to standard error.
pub(crate) fn print_err(text: Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Writes a JSON log line to standard error, like etcd's tools.
pub(crate) fn info(caller: &str, message: &str, fill: impl FnOnce(&mut Object<'_>)) {
    log("info", caller, message, fill);
}

/// Writes a log line to standard error like `etcdutl`: in columns, with the fields as JSON in the last column.
pub(crate) fn column_info(caller: &str, message: &str, fill: impl FnOnce(&mut Object<'_>)) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let time = timestamp(now);
    let seconds = time.split('.').next().unwrap_or_default();
    let mut fields = String::new();
    object(&mut fields, fill);
    print_err(format_args!("{seconds}Z\tinfo\t{caller}\t{message}\t{}", spaced(&fields)));
}

/// Adds a space after each comma and colon outside of strings, like etcd's logger.
fn spaced(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    let (mut in_text, mut escaped) = (false, false);
    for letter in json.chars() {
        out.push(letter);
        if !in_text && [',', ':'].contains(&letter) {
            out.push(' ');
        }
        in_text ^= letter == '"' && !escaped;
        escaped = letter == '\\' && !escaped;
    }
    out
}

/// Like [`info`], with the level `warn`.
pub(crate) fn warn(caller: &str, message: &str, fill: impl FnOnce(&mut Object<'_>)) {
    log("warn", caller, message, fill);
}

fn log(level: &str, caller: &str, message: &str, fill: impl FnOnce(&mut Object<'_>)) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut line = String::new();
    object(&mut line, |line| {
        line.text("level", level);
        line.text("ts", &timestamp(now));
        line.text("caller", caller);
        line.text("msg", message);
        fill(line);
    });
    print_err(format_args!("{line}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_are_added_only_outside_of_strings() {
        assert_eq!(spaced(r#"{"a":"b,\"c:\\","d":[1,2]}"#), r#"{"a": "b,\"c:\\", "d": [1, 2]}"#);
    }
}
