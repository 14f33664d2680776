//! `benchmark`: etcd's load generator, with the same commands, flags and report. See `docs/load-testing.md`.

mod export;
mod kubernetes;
mod kv;
mod lease;
mod lock;
mod output;
mod plot;
mod report;
mod setup;
mod stm;
mod table;
mod watch;

use std::time::Duration;

use trilith_gocompat::pflag::FlagSet;

use crate::commands::{self, HELP_FLAG, Usage};
use crate::completion;
use crate::exit::Failure;
use crate::load::{Load, Pool, Recorder, Schedule, Turn, alongside};
use crate::signals::block_on;
use crate::terminal::print_out;

use table::{COMMANDS, Command, GLOBAL_FLAGS, PUT_FLAGS};

const TOOL: &str = "benchmark";
/// etcd's exit code for an unknown command or flag.
const USAGE_EXIT_CODE: u8 = 255;

/// Runs `benchmark`. `args` does not include the program's name.
///
/// # Errors
/// Code 255: the command line cannot be parsed. Code 1: the load is impossible, or there is no connection. Failed
/// requests are not an error of the tool: the report counts them.
pub fn run(args: Vec<Vec<u8>>) -> Result<(), Failure> {
    let (command, args) = find(&args)?;
    let name = command.map_or("", |command| command.name);
    if name == "mvcc" {
        return Err(Failure::error(
            "mvcc is not available: it measures etcd's own storage engine in-process; \
             run `benchmark put` against a member instead",
        ));
    }

    let mut flags = FlagSet::new(&[command.map_or(&[], |command| command.flags), GLOBAL_FLAGS, HELP_FLAG]);
    let parsed = flags.parse(&args).map_err(|error| format!("{error}\n{}", usage(command)));
    let args = parsed.map_err(|text| Failure { code: USAGE_EXIT_CODE, text })?.args;

    match (command.and_then(|command| command.action), name, args.as_slice()) {
        _ if flags.bool("help") => help(command),
        (Some(action), ..) => block_on(action(&flags, &args)),
        (None, "help", topic) => help(find(topic)?.0),
        (None, "completion", [shell]) => {
            print_out(completion::script(TOOL, shell, COMMANDS, GLOBAL_FLAGS)?.as_bytes())
        }
        _ => help(command),
    }
}

fn find(args: &[Vec<u8>]) -> Result<(Option<&'static Command>, Vec<Vec<u8>>), Failure> {
    let paths: Vec<_> = COMMANDS.iter().map(Command::path).collect();
    let found = commands::find(TOOL, &paths, &[GLOBAL_FLAGS, HELP_FLAG], args);
    let (path, rest) = found.map_err(|failure| Failure { code: USAGE_EXIT_CODE, ..failure })?;
    Ok((COMMANDS.iter().find(|command| command.path() == path), rest))
}

fn help(command: Option<&Command>) -> Result<(), Failure> {
    let about = command.map_or("A load generator for etcd's gRPC interface.", |command| command.help);
    print_out(format!("{about}\n\n{}", usage(command)).as_bytes())
}

fn usage(command: Option<&Command>) -> String {
    let tool = Usage { tool: TOOL, ..Usage::default() };
    let Some(command) = command else {
        let rows: Vec<_> = COMMANDS.iter().map(|command| (command.name, command.help.to_owned())).collect();
        let sections = vec![("Available Commands:", commands::listing(&rows))];
        return Usage { sections, flags: Some(GLOBAL_FLAGS.iter().collect()), ..tool }.render();
    };
    let (path, flags) = (&[command.name], Some(command.flags.iter().collect()));
    Usage { path, synopsis: Some(command.usage), flags, global_flags: GLOBAL_FLAGS, ..tool }.render()
}

/// Sends the load of `benchmark put --val-size=256` for `time`. Returns the puts per second.
///
/// # Errors
/// There is no connection, or a put fails.
pub(crate) async fn put_rate(
    endpoint: &str,
    clients: usize,
    connections: usize,
    time: Duration,
) -> Result<f64, Failure> {
    let mut flags = FlagSet::new(&[PUT_FLAGS, GLOBAL_FLAGS]);
    flags
        .parse(&[format!("--endpoints={endpoint}").into_bytes(), b"--val-size=256".to_vec()])
        .map_err(Failure::error)?;
    let puts = kv::puts(&flags)?;
    let pool = Pool::open(&setup::config(&flags)?, connections).await?;

    let (load, recorder) = (Load::new(clients, u64::MAX, Schedule::Unlimited), Recorder::start());
    let send = async |turn: Turn| {
        recorder.record(turn.start, pool.get(turn.client).kv().put(puts(turn.number)).await.map(drop));
    };
    let timer = async {
        tokio::time::sleep(time).await;
        load.stop();
    };
    alongside(load.drive(send), timer).await;

    let measured = recorder.finish();
    measured.errors.keys().next().map_or(Ok(measured.rate()), |error| Err(Failure::error(error)))
}
