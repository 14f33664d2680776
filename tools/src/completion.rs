//! `completion`: generates shell scripts that complete a tool's commands and flags.
//!
//! A script knows all commands and flags of the tool's table, and completes them without running the tool. The shell
//! completes all other words as file names.

use trilith_gocompat::pflag::{Flag, Kind};

use crate::commands::Command;
use crate::exit::Failure;

/// The shells, in the order of the usage text.
pub(crate) const SHELLS: [&str; 4] = ["bash", "zsh", "fish", "powershell"];

/// The possible completions after some words of a command, such as `lease`: the next words with their descriptions,
/// and the flags.
struct Context {
    words: Vec<&'static str>,
    next: Vec<(&'static str, &'static str)>,
    flags: Vec<&'static Flag>,
}

/// Generates the completion script of a tool for a shell.
///
/// # Errors
/// Code 1: the shell is unknown. Code 128: there is no script for this shell.
pub(crate) fn script<'c, A: 'c>(
    tool: &str,
    shell: &[u8],
    commands: impl IntoIterator<Item = &'c Command<A>>,
    globals: &'static [Flag],
) -> Result<String, Failure> {
    let contexts = contexts(&Vec::from_iter(commands), globals);
    match shell {
        b"bash" => Ok(bash(tool, &contexts)),
        b"zsh" => Ok(zsh(tool, &contexts)),
        b"fish" => Ok(fish(tool, &contexts)),
        b"powershell" => {
            Err(Failure::bad_args("there is no script for powershell; bash, zsh and fish have one"))
        }
        other => Err(Failure::error(format_args!(
            "invalid argument {:?} for \"{tool} completion\"",
            String::from_utf8_lossy(other)
        ))),
    }
}

fn contexts<A>(commands: &[&Command<A>], globals: &'static [Flag]) -> Vec<Context> {
    let mut all: Vec<Vec<&'static str>> = vec![Vec::new()];
    for command in commands {
        for depth in 1..=command.path().len() {
            let words = command.path()[..depth].to_vec();
            if !all.contains(&words) {
                all.push(words);
            }
        }
    }

    let context = |words: Vec<&'static str>| {
        let mut next: Vec<(&str, &str)> = Vec::new();
        for command in commands.iter().filter(|command| command.path().starts_with(&words)) {
            let Some(word) = command.path().get(words.len()).copied() else { continue };
            let help = if command.path().len() == words.len() + 1 { command.help } else { "" };
            if !next.iter().any(|(known, _)| *known == word) {
                next.push((word, help));
            }
        }
        if words == ["completion"] {
            next.extend(SHELLS[..3].iter().map(|shell| (*shell, "")));
        }

        let own =
            commands.iter().find(|command| command.path() == words).map_or(&[][..], |command| command.flags);
        Context { words, next, flags: own.iter().chain(globals).collect() }
    };
    all.into_iter().map(context).collect()
}

/// All spellings of the flags that have a value, as a shell pattern.
fn value_flags(contexts: &[Context]) -> String {
    let mut all: Vec<String> = Vec::new();
    for flag in contexts.iter().flat_map(|context| &context.flags).filter(|flag| flag.kind != Kind::Bool) {
        let short = flag.short.map(|short| format!("-{short}"));
        for spelling in [Some(format!("--{}", flag.name)), short].into_iter().flatten() {
            if !all.contains(&spelling) {
                all.push(spelling);
            }
        }
    }
    all.join("|")
}

/// All groups and commands, as patterns for a shell's `case`.
fn known(contexts: &[Context]) -> String {
    let known: Vec<String> =
        contexts[1..].iter().map(|context| format!("\" {}\"", context.words.join(" "))).collect();
    known.join("|")
}

fn spellings(flags: &[&'static Flag]) -> String {
    let long_form = |flag: &&Flag| format!("--{}", flag.name);
    flags.iter().map(long_form).collect::<Vec<_>>().join(" ")
}

fn key(context: &Context) -> String {
    context.words.iter().map(|word| format!(" {word}")).collect()
}

fn bash(tool: &str, contexts: &[Context]) -> String {
    let mut cases = String::new();
    for context in contexts {
        let next: Vec<&str> = context.next.iter().map(|(word, _)| *word).collect();
        cases += &format!(
            "        \"{}\")\n            words=\"{}\"\n            flags=\"{}\"\n            ;;\n",
            key(context),
            next.join(" "),
            spellings(&context.flags)
        );
    }
    format!(
        r#"# bash completion for {tool}: source <({tool} completion bash)

_{tool}() {{
    local cur="${{COMP_WORDS[COMP_CWORD]}}" at="" words="" flags="" i
    COMPREPLY=()
    for ((i = 1; i < COMP_CWORD; i++)); do
        case "${{COMP_WORDS[i]}}" in
            {value_flags})
                [[ "${{COMP_WORDS[i + 1]}}" == "=" ]] && ((i++))
                ((i++))
                ((i < COMP_CWORD)) || return 0
                continue
                ;;
            -*) continue ;;
        esac
        case "$at ${{COMP_WORDS[i]}}" in
            {known}) at="$at ${{COMP_WORDS[i]}}" ;;
        esac
    done
    case "$at" in
{cases}    esac
    if [[ "$cur" == -* ]]; then
        COMPREPLY=($(compgen -W "$flags" -- "$cur"))
    else
        COMPREPLY=($(compgen -W "$words" -- "$cur"))
    fi
}}

complete -o default -F _{tool} {tool}
"#,
        value_flags = value_flags(contexts),
        known = known(contexts),
    )
}

/// Quotes a text with single quotes for a shell.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', r"\\").replace('\'', r"'\''"))
}

fn zsh(tool: &str, contexts: &[Context]) -> String {
    let described = |name: &str, help: &str| quoted(&format!("{}:{help}", name.replace(':', r"\:")));
    let mut cases = String::new();
    for context in contexts {
        let next: Vec<String> = context.next.iter().map(|(word, help)| described(word, help)).collect();
        let flags: Vec<String> =
            context.flags.iter().map(|flag| described(&format!("--{}", flag.name), flag.help)).collect();
        cases += &format!(
            "        \"{}\")\n            next=({})\n            flags=({})\n            ;;\n",
            key(context),
            next.join(" "),
            flags.join(" ")
        );
    }
    format!(
        r#"#compdef {tool}
# zsh completion for {tool}: source <({tool} completion zsh)

_{tool}() {{
    local at="" i
    local -a next flags
    for ((i = 2; i < CURRENT; i++)); do
        case "${{words[i]}}" in
            {value_flags})
                ((i++))
                if ((i >= CURRENT)); then
                    _files
                    return
                fi
                continue
                ;;
            -*) continue ;;
        esac
        case "$at ${{words[i]}}" in
            {known}) at="$at ${{words[i]}}" ;;
        esac
    done
    case "$at" in
{cases}    esac
    if [[ "${{words[CURRENT]}}" == -* ]]; then
        _describe flag flags
    elif ((${{#next}})); then
        _describe command next
    else
        _files
    fi
}}

if [ "$funcstack[1]" = "_{tool}" ]; then
    _{tool} "$@"
else
    compdef _{tool} {tool}
fi
"#,
        value_flags = value_flags(contexts),
        known = known(contexts),
    )
}

fn fish(tool: &str, contexts: &[Context]) -> String {
    let mut lines = String::new();
    for context in contexts {
        let condition = format!("-n {}", quoted(&format!("__{tool}_at{}", key(context))));
        for (word, help) in &context.next {
            lines += &format!("complete -c {tool} {condition} -f -a {} -d {}\n", quoted(word), quoted(help));
        }
        for flag in &context.flags {
            let short = flag.short.map(|short| format!(" -s {short}")).unwrap_or_default();
            let value = if flag.kind == Kind::Bool { "" } else { " -r" };
            lines += &format!(
                "complete -c {tool} {condition} -l {}{short}{value} -d {}\n",
                flag.name,
                quoted(flag.help)
            );
        }
    }
    let (value_flags, known) = (value_flags(contexts).replace('|', " "), known(contexts).replace('|', " "));
    format!(
        r#"# fish completion for {tool}: {tool} completion fish | source

# Whether the command line has exactly these words of a command.
function __{tool}_at
    set -l at ""
    set -l skip no
    for word in (commandline -opc)[2..]
        if test $skip = yes
            set skip no
            continue
        end
        if contains -- $word {value_flags}
            set skip yes
            continue
        end
        string match -q -- '-*' $word; and continue
        if contains -- "$at $word" {known}
            set at "$at $word"
        end
    end
    test "$at" = (string join "" " "$argv | string collect --allow-empty)
end

{lines}"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use trilith_gocompat::pflag::flag;

    static GLOBALS: &[Flag] =
        &[Flag { short: Some('w'), ..flag("write-out", Kind::Str, "", "the format's name") }];
    static FLAGS: &[Flag] = &[flag("prefix", Kind::Bool, "false", "keys: all with a prefix")];

    fn commands() -> [Command<()>; 3] {
        [
            Command::new("get", "Gets a key", FLAGS, ()),
            Command::new("lease grant", "Grants a lease", &[], ()),
            Command::new("completion", "Prints a script", &[], ()),
        ]
    }

    fn run_shell(program: &str, text: &str) -> Vec<String> {
        let output = std::process::Command::new(program).args(["-c", text]).output().unwrap();
        let stdout = String::from_utf8(output.stdout.clone()).unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        stdout.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn bash_completes_commands_and_flags() {
        let script = script("tool", b"bash", &commands(), GLOBALS).unwrap();
        for (line, expected) in [
            (&["tool", ""][..], &["get", "lease", "completion"][..]),
            (&["tool", "le"], &["lease"]),
            (&["tool", "lease", ""], &["grant"]),
            (&["tool", "-w", "json", "lease", "g"], &["grant"]),
            (&["tool", "--write-out", "=", "json", "lease", "g"], &["grant"]),
            (&["tool", "--write-out", "get"], &[]),
            (&["tool", "get", "--"], &["--prefix", "--write-out"]),
            (&["tool", "get", "key", "--p"], &["--prefix"]),
            (&["tool", "lease", "grant", "--"], &["--write-out"]),
            (&["tool", "completion", "b"], &["bash"]),
        ] {
            let words: Vec<String> = line.iter().map(|word| format!("'{word}'")).collect();
            let (words, last) = (words.join(" "), line.len() - 1);
            let text = format!(
                "{script}\nCOMP_WORDS=({words})\nCOMP_CWORD={last}\n_tool\necho \"${{COMPREPLY[@]}}\""
            );
            assert_eq!(run_shell("bash", &text), expected, "{line:?}");
        }
    }

    #[test]
    fn other_shells_have_every_word_or_are_refused() {
        let zsh = script("tool", b"zsh", &commands(), GLOBALS).unwrap();
        assert!(zsh.starts_with("#compdef tool\n") && zsh.contains(r"'--prefix:keys: all with a prefix'"));
        assert!(zsh.contains(r#"" get"|" lease"|" lease grant"|" completion") at="#));
        let fish = script("tool", b"fish", &commands(), GLOBALS).unwrap();
        assert!(fish.contains("-n '__tool_at lease' -f -a 'grant' -d 'Grants a lease'\n"));
        assert!(fish.contains(r"-l write-out -s w -r -d 'the format'\''s name'"));
        let refused = |shell: &[u8]| super::script("tool", shell, &commands(), GLOBALS);
        let text = "there is no script for powershell; bash, zsh and fish have one";
        assert_eq!(refused(b"powershell"), Err(Failure::bad_args(text)));
        let text = "invalid argument \"tcsh\" for \"tool completion\"";
        assert_eq!(refused(b"tcsh"), Err(Failure::error(text)));
    }
}
