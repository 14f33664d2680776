//! `watch`: prints events as they arrive.

use std::io::BufRead;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use tokio::sync::mpsc;
use tonic::Status;
use trilith_gocompat::pflag::Kind::{Bool, Int};
use trilith_gocompat::pflag::{Flag, FlagSet, Positional, flag, short};
use trilith_gocompat::quote;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::mvccpb::Event;

use super::{Session, exec, txn};
use crate::client::{Watcher, cancel_text, status_text};
use crate::exit::Failure;
use crate::key_range::prefix_range;
use crate::print::{Answer, event_type};
use crate::terminal::{print_err, print_out};

pub(super) static WATCH_FLAGS: &[Flag] = &[
    short('i', flag("interactive", Bool, "false", "Interactive mode")),
    flag("prefix", Bool, "false", "Watch on a prefix if prefix is set"),
    flag("prev-kv", Bool, "false", "get the previous key-value pair before the event happens"),
    flag("progress-notify", Bool, "false", "get periodic watch progress notification from server"),
    flag("rev", Int, "0", "Revision to start watching"),
];

/// What to watch, and the command to run for each event.
#[derive(Clone, Debug, PartialEq)]
struct Plan {
    request: pb::WatchCreateRequest,
    exec: Vec<Vec<u8>>,
}

pub(super) async fn watch(session: &Session) -> Result<(), Failure> {
    let environment = Environment::read()?;
    if session.flags.bool("interactive") {
        let (lines, queue) = mpsc::unbounded_channel();
        std::thread::spawn(move || read_lines(&lines));
        return Watches::new(session, environment).run(Some(queue)).await;
    }
    let plan = plan(&session.flags, &session.rest, &environment).map_err(Failure::bad_args)?;
    let mut watches = Watches::new(session, environment);
    watches.add(plan).await?;
    watches.run(None).await
}

/// The variables `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`, which replace the arguments.
#[derive(Default)]
struct Environment {
    key: Vec<u8>,
    range_end: Vec<u8>,
}

impl Environment {
    fn read() -> Result<Environment, Failure> {
        let get = |name| std::env::var_os(name).unwrap_or_default().as_bytes().to_vec();
        let found = Environment { key: get("ETCDCTL_WATCH_KEY"), range_end: get("ETCDCTL_WATCH_RANGE_END") };
        if found.key.is_empty() && !found.range_end.is_empty() {
            return Err(Failure::bad_args(format_args!(
                "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}",
                quote(&found.range_end)
            )));
        }
        Ok(found)
    }
}

/// Reads the key and range from the arguments or the environment, and the command to run from the words after `--`.
fn plan(flags: &FlagSet, rest: &Positional, environment: &Environment) -> Result<Plan, &'static str> {
    let (words, exec) = rest.args.split_at(rest.before_dashes.unwrap_or(rest.args.len()));
    if rest.before_dashes.is_some() && exec.is_empty() {
        return Err("bad number of arguments (found separator --, but no commands)");
    }
    if !environment.key.is_empty() && !words.is_empty() {
        return Err("bad number of arguments (found conflicting environment key)");
    }

    let from_environment = [environment.key.clone(), environment.range_end.clone()];
    let words = match words {
        [] if !environment.key.is_empty() && environment.range_end.is_empty() => &from_environment[..1],
        [] if !environment.key.is_empty() => &from_environment[..],
        [] => return Err("bad number of arguments"),
        words => words,
    };

    let prefix = flags.bool("prefix");
    let key = Bytes::copy_from_slice(&words[0]);
    let (key, range_end) = match words {
        [_, _] if prefix => return Err("`range_end` and `--prefix` are mutually exclusive"),
        [_, end] => (key, Bytes::copy_from_slice(end)),
        _ if prefix => prefix_range(key),
        _ => (key, Bytes::new()),
    };

    let request = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: flags.int("rev"),
        progress_notify: flags.bool("progress-notify"),
        prev_kv: flags.bool("prev-kv"),
        ..Default::default()
    };
    Ok(Plan { request, exec: exec.to_vec() })
}

/// Reads lines from standard input. Runs on its own thread, because a blocking read cannot be cancelled.
fn read_lines(lines: &mpsc::UnboundedSender<Result<Vec<u8>, String>>) {
    let mut input = std::io::stdin().lock();
    loop {
        let mut line = Vec::new();
        let outcome = match input.read_until(b'\n', &mut line) {
            Ok(_) if line.pop() == Some(b'\n') => Ok(line),
            Ok(_) => Err("EOF".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        let last = outcome.is_err();
        if lines.send(outcome).is_err() || last {
            return;
        }
    }
}

type Lines = mpsc::UnboundedReceiver<Result<Vec<u8>, String>>;

/// All watches of the process.
struct Watches<'a> {
    session: &'a Session,
    environment: Environment,
    /// Connects with the first watch.
    watcher: Option<Watcher>,
    /// The command to run for the events of each watch, by its number.
    commands: Vec<Vec<Vec<u8>>>,
}

impl<'a> Watches<'a> {
    fn new(session: &'a Session, environment: Environment) -> Watches<'a> {
        Watches { session, environment, watcher: None, commands: Vec::new() }
    }

    /// Prints events until the server ends the only watch, or, in interactive mode, until standard input ends.
    async fn run(&mut self, mut lines: Option<Lines>) -> Result<(), Failure> {
        let interactive = lines.is_some();
        loop {
            tokio::select! {
                line = next_line(&mut lines) => match line {
                    Ok(line) => self.handle_line(&line).await?,
                    Err(reason) => {
                        let text = format!("error reading watch request line: {reason}");
                        return Err(Failure::invalid_input(text));
                    }
                },
                answer = next_answer(&mut self.watcher) => match answer {
                    Ok((answer, numbers)) => {
                        for number in numbers {
                            self.show(number, &answer).await?;
                        }
                    }
                    Err(status) => self.show_refusal(&status_text(&status))?,
                },
            }
            if self.watcher.as_ref().is_none_or(Watcher::is_empty) && !interactive {
                return Err(Failure::interrupted("watch is canceled by the server"));
            }
        }
    }

    async fn add(&mut self, plan: Plan) -> Result<(), Failure> {
        let config = &self.session.config;
        let watcher = match &mut self.watcher {
            Some(watcher) => watcher,
            none => {
                let client =
                    config.connect(config.deadline().max(self.session.started + config.dial_timeout)).await;
                none.insert(Watcher::new(client.map_err(|failure| Failure::bad_connection(failure.text))?))
            }
        };
        watcher.add(plan.request);
        self.commands.push(plan.exec);
        Ok(())
    }

    /// Runs a line of standard input.
    async fn handle_line(&mut self, line: &[u8]) -> Result<(), Failure> {
        let shown = String::from_utf8_lossy(line);
        let words = txn::split(line).map_err(Failure::invalid_input)?;
        match words.first().map(Vec::as_slice) {
            Some(b"watch") if words.len() < 2 && self.environment.key.is_empty() => {
                print_err(format_args!("Invalid command {shown} (command type or key is not provided)"));
            }
            Some(b"watch") => {
                let mut flags = FlagSet::new(&[WATCH_FLAGS]);
                let rest = flags.parse(&words[1..]).map_err(Failure::bad_args)?;
                match plan(&flags, &rest, &self.environment) {
                    Ok(plan) => self.add(plan).await?,
                    Err(reason) if reason.starts_with('`') => {
                        print_err(format_args!("Invalid command {shown} ({reason})"))
                    }
                    Err(reason) => return Err(Failure::bad_args(reason)),
                }
            }
            Some(b"progress") => {
                if let Some(watcher) = &mut self.watcher {
                    watcher.request_progress();
                }
            }
            Some(_) => print_err(format_args!("Invalid command {shown} (only support watch)")),
            None => print_err(format_args!("Invalid command: {shown} (watch and progress supported)")),
        }
        Ok(())
    }

    /// Of a refusal, etcd's client keeps only the reason.
    fn show_refusal(&self, reason: &str) -> Result<(), Failure> {
        print_err(format_args!("watch was canceled ({reason})"));
        let header = Some(pb::ResponseHeader::default());
        self.session.print(&Answer::Watch(&pb::WatchResponse {
            canceled: true,
            header,
            ..Default::default()
        }))
    }

    async fn show(&self, number: usize, answer: &pb::WatchResponse) -> Result<(), Failure> {
        let revision = answer.header.map_or(0, |header| header.revision);
        if answer.created && answer.canceled {
            return self.show_refusal(&answer.cancel_reason);
        }
        if answer.canceled {
            print_err(format_args!("watch was canceled ({})", cancel_text(answer)));
        } else if answer.events.is_empty() {
            print_out(format!("progress notify: {revision}\n").as_bytes())?;
        }
        self.session.print(&Answer::Watch(answer))?;
        for event in &answer.events {
            execute(self.commands[number].clone(), revision, event).await?;
        }
        Ok(())
    }
}

async fn next_line(lines: &mut Option<Lines>) -> Result<Vec<u8>, String> {
    match lines {
        Some(lines) => lines.recv().await.unwrap_or_else(|| Err("EOF".to_owned())),
        None => std::future::pending().await,
    }
}

async fn next_answer(watcher: &mut Option<Watcher>) -> Result<(pb::WatchResponse, Vec<usize>), Status> {
    match watcher {
        Some(watcher) if !watcher.is_empty() => watcher.next().await,
        _ => std::future::pending().await,
    }
}

/// Runs the command for an event, and waits until it ends.
async fn execute(exec: Vec<Vec<u8>>, revision: i64, event: &Event) -> Result<(), Failure> {
    use std::os::unix::ffi::OsStringExt;
    let words: Vec<_> = exec.into_iter().map(std::ffi::OsString::from_vec).collect();
    let Some((program, args)) = words.split_first() else { return Ok(()) };
    let kv = event.kv.clone().unwrap_or_default();

    let mut command = std::process::Command::new(program);
    command
        .args(args)
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", quote(event_type(event.r#type).as_bytes()))
        .env("ETCD_WATCH_KEY", quote(&kv.key))
        .env("ETCD_WATCH_VALUE", quote(&kv.value));
    let Err(Failure { text: reason, .. }) = exec::run(command).await else { return Ok(()) };

    let shown: Vec<_> = words.iter().map(|word| quote(word.as_bytes())).collect();
    print_err(format_args!("command [{}] error ({reason})", shown.join(" ")));
    Err(Failure::silent(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(line: &str, environment: &Environment) -> Result<Plan, &'static str> {
        let mut flags = FlagSet::new(&[WATCH_FLAGS]);
        let rest = flags.parse(&txn::split(line.as_bytes()).unwrap()).unwrap();
        plan(&flags, &rest, environment)
    }

    #[test]
    fn arguments_and_environment_name_what_to_watch() {
        let none = Environment::default();
        let key = Environment { key: b"k".to_vec(), range_end: Vec::new() };
        let range = Environment { key: b"k".to_vec(), range_end: b"m".to_vec() };
        let request = |key: &str, end: &str| pb::WatchCreateRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            range_end: Bytes::copy_from_slice(end.as_bytes()),
            ..Default::default()
        };
        for (line, environment, key, end, exec) in [
            ("a", &none, "a", "", 0),
            ("a b", &none, "a", "b", 0),
            ("a b -- echo x", &none, "a", "b", 2),
            ("a --prefix", &none, "a", "b", 0),
            ("--prefix ''", &none, "\0", "\0", 0),
            ("", &key, "k", "", 0),
            ("", &range, "k", "m", 0),
            ("-- echo", &range, "k", "m", 1),
        ] {
            let plan = planned(line, environment).unwrap();
            assert_eq!((plan.request, plan.exec.len()), (request(key, end), exec), "{line}");
        }
        let plan = planned("a --rev 4 --prev-kv --progress-notify", &none).unwrap();
        let wanted = pb::WatchCreateRequest {
            start_revision: 4,
            prev_kv: true,
            progress_notify: true,
            ..request("a", "")
        };
        assert_eq!(plan.request, wanted);
        for (line, environment, text) in [
            ("", &none, "bad number of arguments"),
            ("-- echo", &none, "bad number of arguments"),
            ("a --", &none, "bad number of arguments (found separator --, but no commands)"),
            ("a", &key, "bad number of arguments (found conflicting environment key)"),
            ("a b --prefix", &none, "`range_end` and `--prefix` are mutually exclusive"),
        ] {
            assert_eq!(planned(line, environment), Err(text), "{line}");
        }
    }
}
