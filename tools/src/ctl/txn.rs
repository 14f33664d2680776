//! `txn`: reads a transaction from standard input: comparisons, then the requests for success, then those for failure.
//! An empty line ends each list.

use std::io::{BufRead, IsTerminal};

use trilith_gocompat::pflag::{Flag, FlagSet};
use trilith_gocompat::{parse_int, quote, unquote_prefix};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request;

use super::{Session, kv};
use crate::exit::Failure;
use crate::print::Answer;
use crate::terminal::print_out;

pub(super) async fn txn(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("txn command does not accept argument")?;
    let interactive = session.flags.bool("interactive");
    let prompt = |text: &str| if interactive { print_out(format!("{text}\n").as_bytes()) } else { Ok(()) };
    let request = read_request(&mut std::io::stdin().lock(), std::io::stdin().is_terminal(), prompt)?;
    let client = session.connect().await?;
    client.check_size(&request)?;
    let answer = client.call(client.kv().txn(request)).await.map_err(Failure::error)?;
    session.print(&Answer::Txn(&answer))
}

/// The end of the input also ends the open lists. On a terminal, it is Ctrl-D and cancels the transaction.
fn read_request(
    input: &mut impl BufRead,
    is_terminal: bool,
    prompt: impl Fn(&str) -> Result<(), Failure>,
) -> Result<pb::TxnRequest, Failure> {
    let mut has_ended = false;
    let mut next_line = || {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line).map_err(Failure::invalid_input)?;
        has_ended = !line.ends_with(b"\n");
        if has_ended && is_terminal {
            return Err(Failure::invalid_input(
                "EOF: the transaction was not sent; end each list with an empty line",
            ));
        }
        Ok(line)
    };

    prompt("compares:")?;
    let compare = read_list(&mut next_line, |line| compare(line).map_err(Failure::invalid_input))?;
    prompt("success requests (get, put, del):")?;
    let success = read_list(&mut next_line, operation)?;
    prompt("failure requests (get, put, del):")?;
    let failure = read_list(&mut next_line, operation)?;

    // A missing file or an unset variable must not give SUCCESS.
    let request = pb::TxnRequest { compare, success, failure };
    if has_ended && request == pb::TxnRequest::default() {
        return Err(Failure::invalid_input(
            "EOF: standard input has no transaction; see 'etcdctl txn --help'",
        ));
    }
    Ok(request)
}

/// Parses lines until an empty one.
fn read_list<T>(
    mut next_line: impl FnMut() -> Result<Vec<u8>, Failure>,
    parse: impl Fn(&[u8]) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut list = Vec::new();
    loop {
        match next_line()?.trim_ascii() {
            [] => return Ok(list),
            line => list.push(parse(line)?),
        }
    }
}

/// Parses a comparison such as `mod("key") > "0"`: target, key, operator and value.
fn compare(line: &[u8]) -> Result<pb::Compare, String> {
    let shown = String::from_utf8_lossy(line);
    let malformed = || format!("malformed comparison: {shown}");
    let at = line.iter().position(|byte| *byte == b'(').ok_or_else(malformed)?;
    let (target, rest) = (String::from_utf8_lossy(&line[..at]), &line[at + 1..]);
    let incomplete = |key: &[u8], operator: &[u8]| {
        format!("{}; got {target}({}) {} \"\"", malformed(), quote(key), String::from_utf8_lossy(operator))
    };

    let rest = rest.trim_ascii_start();
    let (key, length) = unquote_prefix(rest).ok_or_else(|| incomplete(b"", b""))?;
    let rest = rest[length..].strip_prefix(b")").ok_or_else(|| incomplete(&key, b""))?;
    let is_spaced = rest.first().is_some_and(u8::is_ascii_whitespace);
    let rest = rest.trim_ascii_start();
    let (operator, rest) = rest.split_at(rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len()));
    let (value, _) = unquote_prefix(rest.trim_ascii_start())
        .ok_or_else(|| incomplete(&key, if is_spaced { operator } else { b"" }))?;

    let result = match operator {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b">" => CompareResult::Greater,
        b"<" => CompareResult::Less,
        _ => return Err(malformed()),
    };

    let number = |radix| {
        let text = String::from_utf8_lossy(&value);
        parse_int(&text, radix).map_err(|_| format!("invalid txn compare request: {shown}"))
    };
    let (target, operand) = match &*target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.clone().into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        other => return Err(format!("{} (unknown target {other})", malformed())),
    };

    Ok(pb::Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(operand),
        ..Default::default()
    })
}

/// Parses a `get`, `put` or `del` request. It accepts the same flags as the command of that name.
fn operation(line: &[u8]) -> Result<pb::RequestOp, Failure> {
    let shown = String::from_utf8_lossy(line);
    let words = split(line).map_err(Failure::invalid_input)?;
    let [verb, args @ ..] = words.as_slice() else { return Err(Failure::invalid_input("empty request")) };
    if args.is_empty() {
        return Err(Failure::invalid_input(format_args!("invalid txn compare request: {shown}")));
    }

    let invalid = || Failure::invalid_input(format_args!("invalid txn request: {shown}"));
    let parse = |flags: &'static [Flag]| {
        let mut flags = FlagSet::new(&[flags]);
        flags.parse(args).map(|rest| (flags, rest.args)).map_err(|_| invalid())
    };
    let request = match verb.as_slice() {
        b"get" => {
            let (flags, args) = parse(kv::GET_FLAGS)?;
            Request::RequestRange(kv::range_request(&flags, &args)?)
        }
        b"put" => {
            let (flags, args) = parse(kv::PUT_FLAGS)?;
            // Standard input has the transaction, so it cannot provide the value.
            Request::RequestPut(kv::put_request(&flags, &args, Vec::new)?)
        }
        b"del" => {
            let (flags, args) = parse(kv::DEL_FLAGS)?;
            Request::RequestDeleteRange(kv::delete_request(&flags, &args)?)
        }
        _ => return Err(invalid()),
    };
    Ok(pb::RequestOp { request: Some(request) })
}

/// Splits a line into words. Words may be quoted: double quotes allow Go's escape sequences, single quotes do not.
///
/// # Errors
/// A word in double quotes is not a valid Go string.
pub(super) fn split(line: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    let mut rest = line;
    while let Some(first) = rest.first() {
        let length = match first {
            b'"' => quoted_length(rest),
            b'\'' => rest[1..].iter().position(|byte| *byte == b'\'').map(|at| at + 2),
            byte if byte.is_ascii_whitespace() => None,
            _ => Some(rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len())),
        };
        // Skips white space, and quotes that are never closed.
        let Some(length) = length else {
            rest = &rest[1..];
            continue;
        };

        let word = &rest[..length];
        words.push(match first {
            b'"' => unquote_prefix(word).ok_or_else(|| format!("bad string {}", quote(word)))?.0,
            b'\'' => word[1..length - 1].to_vec(),
            _ => word.to_vec(),
        });
        rest = &rest[length..];
    }
    Ok(words)
}

/// The length of a word in double quotes, up to the closing quote. Quotes after a backslash do not close it.
fn quoted_length(text: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        match text.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_as_a_shell_would() {
        let words = |line: &str| {
            split(line.as_bytes())
                .map(|all| all.iter().map(|w| String::from_utf8_lossy(w).into_owned()).collect::<Vec<_>>())
        };
        assert_eq!(
            words(r#"put key1 "over \"wrote\"\x21" 'a b\n' x"y"#).unwrap(),
            ["put", "key1", "over \"wrote\"!", r"a b\n", r#"x"y"#]
        );
        assert_eq!(
            words("  watch   foo --rev 4 -- echo hi ").unwrap(),
            ["watch", "foo", "--rev", "4", "--", "echo", "hi"]
        );
        assert_eq!(words(r#"get """#).unwrap(), ["get", ""]);
        assert_eq!(words(r#"a "b c"#).unwrap(), ["a", "b", "c"]);
        assert_eq!(words(r#"a "\q""#), Err(r#"bad string "\"\\q\"""#.into()));
    }

    #[test]
    fn comparisons_are_read() {
        let compared = compare(br#"value( "a\x00") != "b c" rest"#).unwrap();
        let wanted = pb::Compare {
            result: CompareResult::NotEqual.into(),
            target: CompareTarget::Value.into(),
            key: "a\0".into(),
            target_union: Some(TargetUnion::Value("b c".into())),
            ..Default::default()
        };
        assert_eq!(compared, wanted);
        assert_eq!(compare(br#"lease("k") = "1f""#).unwrap().target_union, Some(TargetUnion::Lease(31)));
        for (line, text) in [
            ("bla", "malformed comparison: bla"),
            (r#"mod("a") ~ "1""#, r#"malformed comparison: mod("a") ~ "1""#),
            (r#"mod("a")>"1""#, r#"malformed comparison: mod("a")>"1"; got mod("a")  """#),
            (r#"mod(a) > "1""#, r#"malformed comparison: mod(a) > "1"; got mod("")  """#),
            (r#"foo("a") > "1""#, r#"malformed comparison: foo("a") > "1" (unknown target foo)"#),
            (r#"ver("a") > "x""#, r#"invalid txn compare request: ver("a") > "x""#),
        ] {
            assert_eq!(compare(line.as_bytes()), Err(text.into()));
        }
    }

    #[test]
    fn the_last_empty_lines_are_optional_except_on_a_terminal() {
        let read = |text: &str, is_terminal| read_request(&mut text.as_bytes(), is_terminal, |_| Ok(()));
        for (text, lengths) in [("\nput k v", [0, 1, 0]), ("mod(\"k\") > \"0\"\n\n\ndel k", [1, 0, 1])] {
            for end in ["", "\n"] {
                let txn = read(&format!("{text}{end}"), false).unwrap();
                assert_eq!([txn.compare.len(), txn.success.len(), txn.failure.len()], lengths);
                assert_eq!(Ok(txn), read(&format!("{text}\n\n\n"), true));
                let failure = read(&format!("{text}{end}"), true).unwrap_err();
                assert!(failure.code == 3 && failure.text.contains("not sent"), "{failure:?}");
            }
        }
    }

    #[test]
    fn a_transaction_is_three_lists() {
        let read = |text: &str| read_request(&mut text.as_bytes(), false, |_| Ok(()));
        let txn =
            read("mod(\"k\") > \"0\"\n\nput k \"a b\" --prev-kv\nget k --limit 2\n\ndel k --prefix\n \n")
                .unwrap();
        assert_eq!((txn.compare.len(), txn.success.len(), txn.failure.len()), (1, 2, 1));
        let wanted =
            pb::PutRequest { key: "k".into(), value: "a b".into(), prev_kv: true, ..Default::default() };
        assert_eq!(txn.success[0].request, Some(Request::RequestPut(wanted)));
        let wanted = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        assert_eq!(txn.failure[0].request, Some(Request::RequestDeleteRange(wanted)));
        assert_eq!(read("\n\n\n"), Ok(pb::TxnRequest::default()));
        for (text, code, reason) in [
            ("", 3, "EOF: standard input has no transaction; see 'etcdctl txn --help'"),
            ("\n\n", 3, "EOF: standard input has no transaction; see 'etcdctl txn --help'"),
            ("\n\nput", 3, "invalid txn compare request: put"),
            ("\nput\n", 3, "invalid txn compare request: put"),
            ("\nfoo a\n", 3, "invalid txn request: foo a"),
            ("\nget a --bogus\n", 3, "invalid txn request: get a --bogus"),
            ("\nput a\n", 128, "put command needs 1 argument and input from stdin or 2 arguments"),
        ] {
            assert_eq!(read(text), Err(Failure { code, text: reason.into() }), "{text:?}");
        }
    }
}
