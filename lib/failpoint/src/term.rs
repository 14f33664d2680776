//! Parses and evaluates gofail terms, which say what a failpoint does: `2*sleep(50)->10%return("text")`.

use std::time::Duration;

use trilith_gocompat::parse_duration;

/// What a failpoint does when it triggers.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Action {
    Off,
    Panic(String),
    Sleep(Duration),
    Return(String),
    Print,
}

/// When a term applies.
#[derive(Debug, Clone, PartialEq)]
enum Trigger {
    Always,
    /// This many more times.
    Times(u64),
    /// With this probability, in millionths.
    Millionths(u64),
}

#[derive(Debug, Clone, PartialEq)]
struct Term {
    trigger: Trigger,
    action: Action,
}

/// A chain of terms. The first one that applies decides the action.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Terms {
    terms: Vec<Term>,
    /// The source text.
    pub(crate) text: String,
}

impl Terms {
    /// Parses a chain. The error quotes the malformed part.
    pub(crate) fn parse(text: &str) -> Result<Terms, String> {
        let mut terms = Vec::new();
        let mut rest = text.trim();
        loop {
            let (term, after) = term(rest).ok_or_else(|| format!("failpoint: could not parse {rest:?}"))?;
            terms.push(term);
            match after.strip_prefix("->") {
                Some(next) => rest = next,
                None if after.is_empty() => break,
                None => return Err(format!("failpoint: could not parse {after:?}")),
            }
        }
        Ok(Terms { terms, text: text.trim().to_owned() })
    }

    /// Picks the next action. `random` is a fresh random number below one million.
    pub(crate) fn next(&mut self, random: u64) -> Action {
        for term in &mut self.terms {
            match &mut term.trigger {
                Trigger::Times(0) => {}
                Trigger::Times(left) => {
                    *left -= 1;
                    return term.action.clone();
                }
                Trigger::Millionths(share) if random >= *share => {}
                Trigger::Always | Trigger::Millionths(_) => return term.action.clone(),
            }
        }
        Action::Off
    }
}

/// Parses one term and returns it with the remaining input.
fn term(text: &str) -> Option<(Term, &str)> {
    let (trigger, rest) = match text.find(|c: char| !c.is_ascii_digit() && c != '.') {
        Some(at) if at > 0 => {
            let (number, rest) = text.split_at(at);
            match rest.split_at_checked(1)? {
                ("*", rest) => (Trigger::Times(number.parse().ok()?), rest),
                ("%", rest) => {
                    let percent: f64 = number.parse().ok()?;
                    (Trigger::Millionths((percent.clamp(0.0, 100.0) * 10_000.0) as u64), rest)
                }
                _ => return None,
            }
        }
        _ => (Trigger::Always, text),
    };
    let word = rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len());
    let (word, rest) = rest.split_at(word);
    let (argument, rest) = match rest.strip_prefix('(') {
        Some(rest) => {
            let (argument, rest) = argument(rest)?;
            (Some(argument), rest)
        }
        None => (None, rest),
    };
    let action = match (word, argument) {
        ("off", None) => Action::Off,
        ("print", None) => Action::Print,
        ("panic", argument) => Action::Panic(argument.unwrap_or_default()),
        ("return", argument) => Action::Return(argument.unwrap_or_default()),
        ("sleep", Some(argument)) => Action::Sleep(duration(&argument)?),
        _ => return None,
    };
    Some((Term { trigger, action }, rest))
}

/// Parses an optionally quoted argument and its closing parenthesis. Returns it with the remaining input.
fn argument(text: &str) -> Option<(String, &str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        let (argument, rest) = text.split_once(')')?;
        return Some((argument.trim().to_owned(), rest));
    };
    let mut argument = String::new();
    let mut characters = quoted.char_indices();
    while let Some((at, c)) = characters.next() {
        match c {
            '"' => return Some((argument, quoted[at + 1..].strip_prefix(')')?)),
            '\\' => argument.push(characters.next()?.1),
            c => argument.push(c),
        }
    }
    None
}

/// Parses a number of milliseconds, or a Go duration such as `1s200ms`.
fn duration(text: &str) -> Option<Duration> {
    match text.parse() {
        Ok(ms) => Some(Duration::from_millis(ms)),
        Err(_) => parse_duration(text).ok()?.non_negative(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn actions(text: &str, count: usize) -> Vec<Action> {
        let mut terms = Terms::parse(text).unwrap();
        (0..count).map(|_| terms.next(500_000)).collect()
    }

    #[test]
    fn terms_yield_their_actions_in_order() {
        let sleep = |ms| Action::Sleep(Duration::from_millis(ms));
        let text = |text: &str| Action::Return(text.to_owned());
        assert_eq!(actions("sleep(50)", 2), [sleep(50), sleep(50)]);
        assert_eq!(actions("sleep(\"1s200ms\")", 1), [sleep(1200)]);
        assert_eq!(actions("2*print->off", 3), [Action::Print, Action::Print, Action::Off]);
        assert_eq!(actions("1*return(\"a)->b\")->1*return(x)", 3), [text("a)->b"), text("x"), Action::Off]);
        assert_eq!(actions("50.1%return->panic(\"p\")", 1), [text("")]);
        assert_eq!(actions("50%return->panic(\"p\\\"\")", 1), [Action::Panic("p\"".to_owned())]);
        assert_eq!(actions("panic", 1), [Action::Panic(String::new())]);
    }

    #[test]
    fn malformed_terms_are_rejected() {
        for bad in [
            "",
            "x",
            "sleep",
            "sleep(x)",
            "sleep(\"\")",
            "2*",
            "2print",
            "off->",
            "print(",
            "return(\"a",
            "off x",
            "%off",
        ] {
            assert!(Terms::parse(bad).is_err(), "{bad}");
        }
    }
}
