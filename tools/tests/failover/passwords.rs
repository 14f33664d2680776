//! The warnings for a password that is empty, or is not all of its input.

use std::process::Stdio;

use super::*;

/// Runs a command that succeeds, with `input` as its standard input. Returns its standard error.
fn warnings(line: &str, input: &str) -> String {
    let mock = Mock::start(&[answer(())]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcdctl"));
    command
        .env_clear()
        .args(["--endpoints", &mock.endpoints[0], "--command-timeout=60s"])
        .args(line.split(' '));
    let mut tool =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    tool.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();

    let output = tool.wait_with_output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn an_empty_password_is_accepted_with_a_warning() {
    let add = "user add root --interactive=false";
    let open = "Warning: the password of \"root\" is empty, so anyone can log in as this user";
    for (line, input, warning) in [
        (add, "", open),
        (add, "\r\n", open),
        (add, "\nsecret\n", open),
        (add, "\u{feff} \n", "is empty except for invisible characters"),
        (add, "secret\nmore\n", "only the first line of standard input"),
        ("user add root:", "", open),
        ("user add root --new-user-password= --interactive=false", "", open),
        ("user passwd root --interactive=false", "", "is empty, so no password logs in"),
    ] {
        let text = warnings(line, input);
        assert!(text.contains(warning), "{line}, {input:?}: {text}");
    }

    for (line, input) in [(add, "secret\n\n"), (add, "secret\nsecret\n"), ("user add root --no-password", "")]
    {
        assert_eq!(warnings(line, input), "", "{line}, {input:?}");
    }
}
