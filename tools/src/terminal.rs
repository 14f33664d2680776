//! Writes to standard output and standard error, and reads from standard input. Errors when writing are reported for
//! standard output, and ignored for standard error.

use std::fmt::Arguments;
use std::io::{self, BufRead, IsTerminal, Read, Write};

use indicatif::{HumanDuration, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle};
use rustix::process::{Signal, getpgrp, kill_current_process_group};
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr,
};
use serde_json::{Value, json};
use trilith_telemetry::log_value::{Timestamp, unix_time};

use crate::exit::Failure;
use crate::gojson::{encode, merge};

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

/// Like [`progress_bar`], for bytes. `action` says what happens to them, such as "saving the snapshot".
pub(crate) fn byte_bar(action: &str, total: Option<u64>) -> ProgressBar {
    let bar = progress_bar(total.unwrap_or(0));
    match total {
        Some(_) => label_bar(&bar, action, BYTES_OF_TOTAL),
        None => label_bar(&bar, action, "{decimal_bytes}"),
    }
    bar
}

/// The figures of a bar that counts bytes, for [`label_bar`].
pub(crate) const BYTES_OF_TOTAL: &str = "{wide_bar} {decimal_bytes} of {decimal_total_bytes}{left}";

/// Sets what a bar shows. `figures` is a template of indicatif, in which `{left}` adds the remaining time.
pub(crate) fn label_bar(bar: &ProgressBar, action: &str, figures: &str) {
    let left = |state: &ProgressState, out: &mut dyn std::fmt::Write| {
        // indicatif estimates 0 as long as it knows no rate.
        if state.pos() > 0 {
            let _ = write!(out, ", {:#} left", HumanDuration(state.eta()));
        }
    };
    let style = ProgressStyle::with_template(&format!("{action}: {figures}")).expect("a valid template");
    bar.set_style(style.with_key("left", left));
}

/// The width of the terminal on standard output. None if there is no terminal, or if it has no size.
pub(crate) fn columns() -> Option<usize> {
    tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// Prompts for a password on `screen`, and reads it without echo. If standard input is not a terminal, reads its next
/// line.
///
/// # Errors
/// The terminal or standard input fails.
pub(crate) fn prompt_password(screen: &mut dyn Write, prompt: &str) -> io::Result<String> {
    let mut show = |text: &str| screen.write_all(text.as_bytes()).and_then(|()| screen.flush());
    let line = match tcgetattr(io::stdin()) {
        Ok(settings) => read_hidden(&settings, || show(prompt)),
        Err(_) => show(prompt).and_then(|()| read_line()),
    };
    show("\n")?;
    line
}

/// Turns the echo off, calls `prompt`, reads a line, and restores the terminal's `original` settings.
///
/// Ctrl-C and Ctrl-\ would end the process with the echo off. So they only end the line, and their signal is sent
/// after the settings are restored.
fn read_hidden(original: &Termios, prompt: impl FnOnce() -> io::Result<()>) -> io::Result<String> {
    const DISABLED: u8 = 0;
    let keys = [
        (SpecialCodeIndex::VINTR, SpecialCodeIndex::VEOL, Signal::INT),
        (SpecialCodeIndex::VQUIT, SpecialCodeIndex::VEOL2, Signal::QUIT),
    ];

    let mut hidden = original.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.local_modes.insert(LocalModes::ICANON | LocalModes::IEXTEN);
    for (key, end_of_line, _) in keys {
        hidden.special_codes[end_of_line] = original.special_codes[key];
        hidden.special_codes[key] = DISABLED;
    }
    tcsetattr(io::stdin(), OptionalActions::Now, &hidden)?;

    // A terminal delivers one line for each read.
    let last_byte = prompt().and_then(|()| Ok(io::stdin().lock().fill_buf()?.last().copied()));
    let mut signal = None;
    let line = last_byte.and_then(|last_byte| {
        signal = keys.iter().find(|key| Some(original.special_codes[key.0]) == last_byte).map(|key| key.2);
        match (last_byte, signal) {
            (None, _) => Ok(String::new()),
            (_, Some(_)) => Err(io::ErrorKind::Interrupted.into()),
            _ => read_line(),
        }
    });

    tcsetattr(io::stdin(), OptionalActions::Now, original)?;
    if let Some(signal) = signal {
        kill_current_process_group(signal)?;
    }
    line
}

/// Reads single keys from the terminal on standard input. Dropping it restores the terminal's settings.
pub(crate) struct Keyboard(Option<Termios>);

impl Keyboard {
    pub(crate) fn new() -> Keyboard {
        Keyboard(tcgetattr(io::stdin()).ok())
    }

    /// The original settings. None in the background, where using the terminal would stop the process.
    fn settings(&self) -> Option<Termios> {
        self.0.clone().filter(|_| !tcgetpgrp(io::stdin()).is_ok_and(|group| group != getpgrp()))
    }

    /// Turns the echo and the editing of lines off. A shell undoes that when it suspends the process.
    pub(crate) fn capture(&self) {
        let Some(mut settings) = self.settings() else { return };
        settings.local_modes.remove(LocalModes::ECHO | LocalModes::ICANON);
        settings.special_codes[SpecialCodeIndex::VMIN] = 1;
        // After a failure, a key arrives with the end of its line.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &settings);
    }

    /// Waits for a letter in either case. Without a terminal, waits forever.
    pub(crate) async fn pressed(&self, letter: u8) {
        let read = move || {
            io::stdin().lock().bytes().map_while(Result::ok).any(|key| key.eq_ignore_ascii_case(&letter))
        };
        if self.settings().is_none() || !tokio::task::spawn_blocking(read).await.unwrap_or(false) {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        if let Some(settings) = self.settings() {
            // Fails only if the terminal is gone.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, &settings);
        }
    }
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
pub(crate) fn info(caller: &str, message: &str, fields: Value) {
    log("info", caller, message, fields);
}

/// Writes a log line to standard error like `etcdutl`: in columns, with the fields as JSON in the last column.
pub(crate) fn column_info(caller: &str, message: &str, fields: Value) {
    let time = Timestamp::utc(unix_time()).to_string();
    let seconds = time.split('.').next().unwrap_or_default();
    print_err(format_args!("{seconds}Z\tinfo\t{caller}\t{message}\t{}", spaced(&encode(&fields))));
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
pub(crate) fn warn(caller: &str, message: &str, fields: Value) {
    log("warn", caller, message, fields);
}

fn log(level: &str, caller: &str, message: &str, fields: Value) {
    let time = Timestamp::utc(unix_time()).to_string();
    let head = json!({"level": level, "ts": time, "caller": caller, "msg": message});
    print_err(format_args!("{}", encode(&merge(head, fields))));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_are_added_only_outside_of_strings() {
        assert_eq!(spaced(r#"{"a":"b,\"c:\\","d":[1,2]}"#), r#"{"a": "b,\"c:\\", "d": [1, 2]}"#);
    }
}
