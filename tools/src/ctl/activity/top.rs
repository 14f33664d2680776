//! `top`: the busiest callers, prefixes or keys, summed over all endpoints. A terminal is refreshed every second.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use prost::Message;
use rustix::termios::tcgetwinsize;
use tokio::signal::unix::SignalKind;
use tokio::time::{MissedTickBehavior, interval};
use trilith_gocompat::pflag::Kind::{Bool, Str};
use trilith_gocompat::pflag::{Flag, flag};
use trilith_proto::trilithpb::{ActivityRequest, ActivityResponse, Rate};
use trilith_rpc::activity::keep_busiest;

use super::{Answers, CLUSTER_FLAG, Members, caller_text, text};
use crate::ctl::Session;
use crate::ctl::inspect::output::{Output, printable, size};
use crate::exit::Failure;
use crate::signals::Signals;
use crate::terminal::{Keyboard, columns, print_out};

pub(crate) static TOP_FLAGS: &[Flag] = &[
    flag("by", Str, "caller", "What to list: caller, prefix or key"),
    CLUSTER_FLAG,
    flag("once", Bool, "false", "Print once, also in a terminal"),
];

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const TABLE_ROWS: usize = 20;
const JSON_ROWS: usize = 100;

#[derive(Debug, Clone, Copy)]
enum By {
    Caller,
    Prefix,
    Key,
}

pub(in crate::ctl) async fn top(session: &Session) -> Result<(), Failure> {
    let by = match session.flags.string("by") {
        "caller" => By::Caller,
        "prefix" => By::Prefix,
        "key" => By::Key,
        other => {
            return Err(Failure::bad_args(format_args!("--by must be caller, prefix or key, not {other:?}")));
        }
    };
    let (output, mut members) = (Output::of(&session.printer)?, Members::of(session, "top").await?);
    let mut ask = async || {
        members
            .ask_all(
                async |client| client.inspect().activity(ActivityRequest {}).await,
                |answer| answer.header,
            )
            .await
    };

    let mut answers = ask().await?;
    if output == Output::Json {
        Output::print_json(&Output::json("trilithpb.ActivityResponse", &merge(&answers, JSON_ROWS)))?;
        return answers.finish();
    }
    let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    if session.flags.bool("once") || !std::io::stdout().is_terminal() || is_dumb {
        print_out(render(&answers, output, by, TABLE_ROWS).as_bytes())?;
        return answers.finish();
    }

    let mut signals = Signals::new()?.with_hangup()?.with(SignalKind::quit())?;
    let keyboard = Keyboard::new();
    let refresh = async {
        let mut ticks = interval(REFRESH_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            keyboard.capture();
            print_out(redraw(&screen(&answers, output, by), columns().unwrap_or(usize::MAX)).as_bytes())?;

            // After the first answer, an outage is shown until it ends.
            ticks.tick().await;
            answers = ask()
                .await
                .unwrap_or_else(|failure| Answers { found: Vec::new(), errors: vec![text(&failure.text)] });
        }
    };
    tokio::select! {
        biased;
        failed = refresh => failed,
        () = keyboard.pressed(b'q') => Ok(()),
        // A shell reports this code for a process that a signal has ended.
        signal = signals.recv() => Err(Failure::silent(128 + signal.as_raw_value() as u8)),
    }
}

/// As many rows as fit the terminal's height, and the errors. A row may take several lines.
fn screen(answers: &Answers<ActivityResponse>, output: Output, by: By) -> String {
    let with_rows = |rows| render(answers, output, by, rows) + &answers.errors.join("\n");
    let height = tcgetwinsize(std::io::stdout()).map_or(0, |size| usize::from(size.ws_row));
    let fitting = Vec::from_iter(1..height).partition_point(|rows| with_rows(*rows).lines().count() < height);
    with_rows(if height == 0 { TABLE_ROWS } else { fitting.max(1) })
}

/// Overwrites the screen from its top.
fn redraw(screen: &str, width: usize) -> String {
    let lines = screen.lines().map(|line| format!("\x1b[K{}\n", String::from_iter(line.chars().take(width))));
    format!("\x1b[H{}\x1b[J", String::from_iter(lines))
}

fn add(sum: &mut Rate, rate: &Rate) {
    sum.reads_per_second += rate.reads_per_second;
    sum.writes_per_second += rate.writes_per_second;
    sum.received_bytes_per_second += rate.received_bytes_per_second;
    sum.sent_bytes_per_second += rate.sent_bytes_per_second;
}

/// Sums the answers of all members, and keeps `count` rates in each list.
fn merge(answers: &Answers<ActivityResponse>, count: usize) -> ActivityResponse {
    let all = || answers.found.iter().map(|(_, answer)| answer);
    let list = |of: fn(&ActivityResponse) -> &Vec<Rate>| {
        let mut sums = BTreeMap::new();
        for rate in all().flat_map(of) {
            let name = (rate.caller.as_ref().map(Message::encode_to_vec), &rate.name);
            sums.entry(name).and_modify(|sum| add(sum, rate)).or_insert_with(|| rate.clone());
        }
        let mut rates = sums.into_values().collect();
        keep_busiest(&mut rates, count);
        rates
    };

    let mut total = Rate::default();
    all().filter_map(|answer| answer.total.as_ref()).for_each(|rate| add(&mut total, rate));
    ActivityResponse {
        header: None,
        total: Some(total),
        callers: list(|answer| &answer.callers),
        prefixes: list(|answer| &answer.prefixes),
        keys: list(|answer| &answer.keys),
    }
}

fn render(answers: &Answers<ActivityResponse>, output: Output, by: By, rows: usize) -> String {
    let ActivityResponse { total, callers, prefixes, keys, .. } = merge(answers, rows);
    let (title, rates) = match by {
        By::Caller => ("CALLER", callers),
        By::Prefix => ("PREFIX", prefixes),
        By::Key => ("KEY", keys),
    };

    let total = total.unwrap_or_default();
    let requests = |rate: &Rate| rate.reads_per_second + rate.writes_per_second;
    let numbers = |rate: &Rate| {
        let [reads, writes] =
            [rate.reads_per_second, rate.writes_per_second].map(|count| format!("{count:.1}"));
        [reads, writes, size(rate.received_bytes_per_second as u64), size(rate.sent_bytes_per_second as u64)]
    };
    let row = |rate: &Rate| {
        let name = match by {
            By::Caller => caller_text(rate.caller.as_ref()),
            _ if rate.name.is_empty() => "(none)".to_owned(),
            _ => printable(&rate.name),
        };
        let share = format!("{:.1}%", 100.0 * requests(rate) / requests(&total).max(f64::MIN_POSITIVE));
        [share].into_iter().chain(numbers(rate)).chain([name]).collect()
    };

    let ([reads, writes, received, sent], members) = (numbers(&total), answers.found.len());
    let titles = ["SHARE", "READS/S", "WRITES/S", "IN/S", "OUT/S", title];
    let table = output.table(&titles, &Vec::from_iter(rates.iter().map(row)));
    let noun = if members == 1 { "member" } else { "members" };
    format!(
        "{members} {noun}, each second: {reads} reads, {writes} writes, {received} in, {sent} out\n\n{table}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rates_of_all_members_are_summed() {
        let rate = |name: &'static str, writes| Rate {
            name: name.into(),
            writes_per_second: writes,
            ..Rate::default()
        };
        let answer = |keys| {
            (String::new(), ActivityResponse { total: Some(rate("", 5.0)), keys, ..Default::default() })
        };
        let found = vec![
            answer(vec![rate("a", 3.0), rate("b\x1b", 2.0)]),
            answer(vec![rate("b\x1b", 4.0), rate("c", 1.0)]),
        ];
        let expected = "2 members, each second: 0.0 reads, 10.0 writes, 0 B in, 0 B out\n\n\
            SHARE  READS/S  WRITES/S  IN/S  OUT/S  KEY\n\
            60.0%      0.0       6.0   0 B    0 B  b\\x1b\n\
            30.0%      0.0       3.0   0 B    0 B  a\n";
        assert_eq!(render(&Answers { found, errors: Vec::new() }, Output::Columns, By::Key, 2), expected);
        assert_eq!(redraw("abc\nd\n", 2), "\x1b[H\x1b[Kab\n\x1b[Kd\n\x1b[J");
    }
}
