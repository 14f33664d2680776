//! Tests the syntax, the typed values and the error messages against those of pflag.

use super::value::parse_list;
use super::*;

static TABLE: &[Flag] = &[
    flag("prefix", Kind::Bool, "false", ""),
    flag("limit", Kind::Int, "0", ""),
    flag("conns", Kind::Uint, "1", ""),
    flag("endpoints", Kind::List, "a,b", ""),
    flag("timeout", Kind::Duration, "5s", ""),
    Flag { name: "write-out", short: Some('w'), kind: Kind::Str, default: "simple", help: "" },
    Flag { name: "interactive", short: Some('i'), kind: Kind::Bool, default: "false", help: "" },
];

fn parse(args: &[&str]) -> (FlagSet, Result<Positional, Error>) {
    let mut flags = FlagSet::new(&[TABLE]);
    let rest = flags.parse(&byte_args(args));
    (flags, rest)
}

fn byte_args(args: &[&str]) -> Vec<Vec<u8>> {
    args.iter().map(|arg| arg.as_bytes().to_vec()).collect()
}

#[test]
fn flags_and_arguments_come_in_any_order() {
    let (flags, rest) =
        parse(&["k", "--prefix", "--limit", "-3", "e", "-w=json", "--limit=4", "-", "--", "--prefix=false"]);
    let wanted = Positional { args: byte_args(&["k", "e", "-", "--prefix=false"]), before_dashes: Some(3) };
    assert_eq!(rest, Ok(wanted));
    assert!(flags.bool("prefix") && flags.changed("prefix") && !flags.changed("timeout"));
    assert_eq!((flags.int("limit"), flags.string("write-out")), (4, "json"));
    assert_eq!(
        (flags.list("endpoints"), flags.duration("timeout")),
        (&["a".to_owned(), "b".into()][..], Duration::from_secs(5))
    );
    for short in [&["-iwjson"][..], &["-i", "-w", "json"], &["-i=true", "-w=json"]] {
        let (flags, rest) = parse(short);
        assert_eq!(
            (rest, flags.bool("interactive"), flags.string("write-out")),
            (Ok(Positional::default()), true, "json")
        );
    }
    let (flags, _) = parse(&["--endpoints=x,y", "--endpoints", "z", "--prefix=F"]);
    assert_eq!(flags.list("endpoints").join(" "), "x y z");
    assert!(!flags.bool("prefix"));
}

#[test]
fn lists_may_have_quotes_and_empty_items() {
    for text in ["a,b", ",a,, b ,", r#""a", " b""#, "\na,b\r\nc"] {
        assert_eq!(parse_list(text), ["a", "b"], "{text:?}");
    }
    assert_eq!(parse_list(r#""unix:a,b",c"#), ["unix:a,b", "c"]);
}

#[test]
fn invalid_flags_have_etcds_errors() {
    for (args, text) in [
        (&["--bogus"][..], "unknown flag: --bogus"),
        (&["a", "--limit"], "flag needs an argument: --limit"),
        (
            &["--limit=x"],
            r#"invalid argument "x" for "--limit" flag: strconv.ParseInt: parsing "x": invalid syntax"#,
        ),
        (
            &["--conns=-1"],
            r#"invalid argument "-1" for "--conns" flag: strconv.ParseUint: parsing "-1": invalid syntax"#,
        ),
        (
            &["--timeout=5"],
            r#"invalid argument "5" for "--timeout" flag: time: missing unit in duration "5""#,
        ),
        (
            &["-i=x"],
            r#"invalid argument "x" for "-i, --interactive" flag: strconv.ParseBool: parsing "x": invalid syntax"#,
        ),
        (&["--=3"], "bad flag syntax: --=3"),
        (&["-iw"], "flag needs an argument: 'w' in -w"),
        (&["-x"], "unknown shorthand flag: 'x' in -x"),
    ] {
        assert_eq!(parse(args).1.unwrap_err().to_string(), text);
    }
}

#[test]
fn a_negative_duration_counts_as_zero() {
    let (flags, _) = parse(&["--timeout", "-1s"]);
    assert_eq!((flags.duration("timeout"), flags.display("timeout").as_str()), (Duration::ZERO, "-1s"));
}

#[test]
fn the_command_is_the_first_argument_that_no_flag_takes() {
    for (args, at) in [
        (&["get"][..], Some(0)),
        (&["--prefix", "-i", "get"], Some(2)),
        (&["--limit", "1", "-w", "json", "get"], Some(4)),
        (&["--limit=1", "-wjson", "get"], Some(2)),
        (&["-", "", "get"], Some(2)),
        (&["--unknown", "get"], None),
        (&["--", "get"], None),
    ] {
        assert_eq!(first_positional(&byte_args(args), &[TABLE]), at, "{args:?}");
    }
}
