//! `find`: repeats the steps of the server's search until it is complete.

use bytes::Bytes;
use trilith_gocompat::pflag::Kind::{Bool, Int, Str};
use trilith_gocompat::pflag::{Flag, flag};
use trilith_proto::trilithpb::{FindRequest, FindResponse, Match};

use super::output::{Output, printable, size};
use super::{ask, count_flag, warn_if_local};
use crate::ctl::Session;
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};

pub(crate) static FIND_FLAGS: &[Flag] = &[
    flag("limit", Int, "0", "Stop after this many keys; 0 for no limit"),
    flag("prefix", Str, "", "Search only the keys with this prefix"),
    flag("values", Bool, "false", "Search the values too"),
];

pub(in crate::ctl) async fn find(session: &Session) -> Result<(), Failure> {
    let text = match session.args() {
        [text] if !text.is_empty() => Bytes::copy_from_slice(text),
        _ => return Err(Failure::bad_args("find command needs 1 argument: the text to find")),
    };
    let (output, limit) = (Output::of(&session.printer)?, count_flag(session, "limit")?);
    let mut request = FindRequest {
        text,
        prefix: session.flags.string("prefix").to_owned().into(),
        values: session.flags.bool("values"),
        start: Bytes::new(),
        limit,
    };

    let client = session.connect().await?;
    let mut whole = FindResponse::default();
    loop {
        let step = ask(session, &client, "find", client.inspect().find(request.clone())).await?;
        warn_if_local(step.local && !whole.local);
        request.limit = request.limit.saturating_sub(step.matches.len() as u32);
        request.start = step.next.clone();
        (whole.header, whole.next) = (step.header, step.next);
        whole.local |= step.local;
        whole.keys_searched += step.keys_searched;

        // A search may take long, so plain output shows each key as soon as it is found.
        if output == Output::Columns {
            let lines: String = step.matches.iter().map(|found| printable(&found.key) + "\n").collect();
            print_out(lines.as_bytes())?;
        } else {
            whole.matches.extend(step.matches);
        }
        if whole.next.is_empty() || (limit > 0 && request.limit == 0) {
            break;
        }
    }

    match output {
        Output::Json => return Output::print_json(&Output::json("trilithpb.FindResponse", &whole)),
        Output::Table => {
            let rows: Vec<_> = whole.matches.iter().map(row).collect();
            print_out(output.table(&["KEY", "REVISION", "SIZE", "FOUND IN"], &rows).as_bytes())?;
        }
        Output::Columns => {}
    }
    if !whole.next.is_empty() {
        print_err(format_args!("The search stopped at --limit={limit}. More keys may match."));
    }
    Ok(())
}

fn row(found: &Match) -> Vec<String> {
    let place = if found.in_value { "value" } else { "key" };
    vec![printable(&found.key), found.mod_revision.to_string(), size(found.value_bytes), place.to_owned()]
}
