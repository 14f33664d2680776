//! The pages below `/debug/pprof/`, with the same parameters, headers and errors as in Go.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Response, StatusCode};
use tokio::sync::{Semaphore, oneshot};

use super::modules::{self, Module};
use super::profile::{Samples, Value};
use super::symbols::{self, Function, Functions};
use super::{cpu, heap, threads};
use crate::vars;

/// Path of all pages. That of the index ends with another slash.
pub const PREFIX: &str = "/debug/pprof";
/// Length of a CPU profile by default, and the most that a request may ask for.
const SECONDS_DEFAULT: u64 = 30;
const SECONDS_MAX: u64 = 300;
const TOO_LONG: &str = "a profile takes at most 300 seconds";
/// How often a profile checks whether its client is still connected.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of addresses that a request for symbols may have.
const SYMBOLS_MAX: usize = 1000;

const NOT_RECORDED: &str = "Trilith does not record this: /debug/pprof/profile shows what uses the CPU, and \
                            /debug/pprof/goroutine what threads wait for";

const TEXT: &str = "text/plain; charset=utf-8";

/// Names of the pages, and their descriptions.
const PAGES: [(&str, &str); 10] = [
    ("allocs", "Calls that have allocated memory since the start: an estimate from samples."),
    ("block", "Not recorded."),
    ("cmdline", "The command line, with zero bytes between arguments."),
    ("goroutine", "All threads, and the calls that they are in. With debug=2 they are listed one by one."),
    ("heap", "Calls that allocated the memory in use: an estimate from samples."),
    ("mutex", "Not recorded."),
    (
        "profile",
        "Calls that use the CPU. The parameter seconds says how long to watch: 30 by default, 300 at most.",
    ),
    ("symbol", "Functions at addresses, which follow the question mark with plus signs between them."),
    ("threadcreate", "All threads."),
    ("trace", "Not recorded."),
];

const HEAP: [Value; 4] = [
    ("alloc_objects", "count"),
    ("alloc_space", "bytes"),
    ("inuse_objects", "count"),
    ("inuse_space", "bytes"),
];

static ENABLED: AtomicBool = AtomicBool::new(false);

/// Starts to serve profiles, and to sample allocations for them.
pub fn enable() {
    heap::start();
    ENABLED.store(true, Ordering::Relaxed);
    log::info!(path = PREFIX; "pprof is enabled");
}

type Page = Response<Bytes>;
/// An error that is sent instead of a page.
type PageError = (StatusCode, Cow<'static, str>);

/// A request for a profile.
struct ProfileRequest {
    name: String,
    seconds: Option<String>,
    /// 0 for pprof's binary format; other numbers select text.
    debug: i64,
}

/// Answers a request for a page below [`PREFIX`]. None if there is no such page.
///
/// `parameter` returns the first value of a query parameter, decoded.
pub async fn page(head: &Parts, parameter: impl Fn(&str) -> Option<String>) -> Option<Page> {
    static ONE_AT_A_TIME: Semaphore = Semaphore::const_new(1);
    let path = head.uri.path().strip_prefix(PREFIX).filter(|_| ENABLED.load(Ordering::Relaxed))?;
    let Some(name) = path.strip_prefix('/') else { return path.is_empty().then(redirect_to_index) };

    let addresses = head.uri.query().unwrap_or_default().to_owned();
    let first = |name| parameter(name).filter(|value| !value.is_empty());
    let debug = first("debug").and_then(|debug| debug.parse().ok()).unwrap_or_default();
    let request = ProfileRequest { name: name.to_owned(), seconds: first("seconds"), debug };

    // A CPU profile does not wait for its turn: a second one gets an error at once.
    let _permit = if name == "profile" { None } else { ONE_AT_A_TIME.acquire().await.ok() };
    // Closed when the client has disconnected.
    let (waiting, _connected) = oneshot::channel::<()>();
    let make = move || match &*request.name {
        "" => with_type("text/html; charset=utf-8", index()),
        "cmdline" => with_type(TEXT, vars::arguments().join("\0")),
        "symbol" => with_type(TEXT, symbols_at(&addresses)),
        _ => request.profile(|| !waiting.is_closed()).unwrap_or_else(|(status, text)| failure(status, &text)),
    };

    let page = tokio::task::spawn_blocking(make).await;
    Some(page.unwrap_or_else(|error| failure(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string())))
}

impl ProfileRequest {
    fn profile(&self, is_wanted: impl Fn() -> bool) -> Result<Page, PageError> {
        match &*self.name {
            "profile" => self.cpu(is_wanted),
            "heap" => self.heap("inuse_space", is_wanted),
            "allocs" => self.heap("alloc_space", is_wanted),
            "goroutine" | "threadcreate" => self.threads(),
            "block" | "mutex" | "trace" => Err((StatusCode::NOT_IMPLEMENTED, NOT_RECORDED.into())),
            _ => Err((StatusCode::NOT_FOUND, "Unknown profile".into())),
        }
    }

    fn cpu(&self, is_wanted: impl Fn() -> bool) -> Result<Page, PageError> {
        let seconds = self.seconds.as_ref().and_then(|seconds| seconds.parse::<i64>().ok());
        let seconds = seconds.filter(|seconds| *seconds > 0).map_or(SECONDS_DEFAULT, i64::unsigned_abs);
        if seconds > SECONDS_MAX {
            return Err((StatusCode::BAD_REQUEST, TOO_LONG.into()));
        }

        let (started, time) = (unix_nanos(), Duration::from_secs(seconds));
        let sampled = cpu::profile(time, is_wanted).map_err(|error| {
            let text = format!("Could not enable CPU profiling: {error}");
            (StatusCode::INTERNAL_SERVER_ERROR, text.into())
        })?;

        let cpu::CpuSamples { stacks, period } = sampled;
        let samples = Samples {
            values: &[("samples", "count"), ("cpu", "nanoseconds")],
            default_value: "cpu",
            period: (("cpu", "nanoseconds"), period),
            stacks: stacks.into_iter().map(|(calls, count)| (calls, vec![count, count * period])).collect(),
            time: (started, unix_nanos() - started),
        };
        let (modules, functions) = functions_of(samples.stacks.iter().flat_map(|(calls, _)| calls));
        Ok(file(&self.name, samples.encode(&modules, &functions)))
    }

    fn heap(&self, default_value: &'static str, is_wanted: impl Fn() -> bool) -> Result<Page, PageError> {
        let started = unix_nanos();
        let before = match self.delta_duration()? {
            Some(time) => {
                let before = heap::profile().into_iter().collect();
                wait(time, is_wanted);
                before
            }
            None => HashMap::new(),
        };

        let since = |(calls, sums): (Vec<usize>, heap::Sums)| {
            let before = before.get(&calls).copied().unwrap_or_default();
            let sums: Vec<i64> = sums.iter().zip(before).map(|(now, before)| now - before).collect();
            sums.iter().any(|sum| *sum != 0).then_some((calls, sums))
        };
        let samples = Samples {
            values: &HEAP,
            default_value,
            period: (("space", "bytes"), heap::SAMPLE_BYTES as i64),
            stacks: heap::profile().into_iter().filter_map(since).collect(),
            time: (started, unix_nanos() - started),
        };

        let (modules, functions) = functions_of(samples.stacks.iter().flat_map(|(calls, _)| calls));
        if self.debug == 0 {
            return Ok(file(&self.name, samples.encode(&modules, &functions)));
        }

        let numbers = |sums: &[i64]| format!("{}: {} [{}: {}]", sums[2], sums[3], sums[0], sums[1]);
        let all = |at| samples.stacks.iter().map(|(_, sums)| sums[at]).sum::<i64>();
        let all = numbers(&[0, 1, 2, 3].map(all));
        // The numbers are estimates already: pprof must not scale them by a rate again.
        Ok(with_type(TEXT, format!("heap profile: {all} @ heap/2\n{}", samples.text(&functions, numbers))))
    }

    /// The time for a profile of differences, which the parameter `seconds` requests.
    fn delta_duration(&self) -> Result<Option<Duration>, PageError> {
        let Some(seconds) = &self.seconds else { return Ok(None) };
        let refuse = |text: &'static str| Err((StatusCode::BAD_REQUEST, text.into()));
        match seconds.parse::<i64>() {
            Err(_) | Ok(..=0) => refuse("invalid value for \"seconds\" - must be a positive integer"),
            Ok(_) if self.debug != 0 => refuse("seconds and debug params are incompatible"),
            Ok(seconds) if seconds.unsigned_abs() > SECONDS_MAX => refuse(TOO_LONG),
            Ok(seconds) => Ok(Some(Duration::from_secs(seconds.unsigned_abs()))),
        }
    }

    fn threads(&self) -> Result<Page, PageError> {
        if self.seconds.is_some() {
            let text = "\"seconds\" parameter is not supported for this profile type";
            return Err((StatusCode::BAD_REQUEST, text.into()));
        }

        let threads = threads::all().map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.into()))?;
        let (modules, mut functions) = functions_of(threads.iter().flat_map(|thread| &thread.calls));
        let samples = Samples {
            values: if self.name == "goroutine" {
                &[("goroutine", "count")]
            } else {
                &[("threadcreate", "count")]
            },
            default_value: "",
            period: (("", ""), 0),
            stacks: threads.iter().map(|thread| (with_name(thread, &mut functions), vec![1])).collect(),
            time: (unix_nanos(), 0),
        };

        Ok(match self.debug {
            0 => file(&self.name, samples.encode(&modules, &functions)),
            1 => {
                let text = samples.text(&functions, |count| count[0].to_string());
                with_type(TEXT, format!("{} profile: total {}\n{text}", self.name, threads.len()))
            }
            _ => with_type(TEXT, threads.iter().map(|thread| format_thread(thread, &functions)).collect()),
        })
    }
}

/// The call stack of a thread, with the thread's name as its outermost function.
fn with_name(thread: &threads::State, functions: &mut Functions) -> Vec<usize> {
    // Thread ids are small numbers, so they never collide with the address of a function.
    let address = thread.id as usize;
    functions
        .insert(address, vec![Function { name: format!("thread {}", thread.name), ..Function::default() }]);
    thread.calls.iter().copied().chain([address]).collect()
}

fn format_thread(thread: &threads::State, functions: &Functions) -> String {
    let mut text = format!("thread {} {:?} [{}]:\n", thread.id, thread.name, thread.state);
    for Function { name, file, line } in thread.calls.iter().filter_map(|call| functions.get(call)).flatten()
    {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{name}\n\t{file}:{line}");
    }
    text + "\n"
}

/// All modules, and the functions at the addresses.
fn functions_of<'a>(addresses: impl Iterator<Item = &'a usize>) -> (Vec<Module>, Functions) {
    let addresses: HashSet<usize> = addresses.copied().collect();
    let (modules, mut functions) = (modules::all().unwrap_or_default(), Functions::new());
    for module in &modules {
        let within = |address: &usize| module.code.contains(&(*address as u64));
        symbols::look_up(module, addresses.iter().copied().filter(within), &mut functions);
    }
    (modules, functions)
}

/// A table of addresses and function names in Go's format. pprof only checks that the number of symbols is not 0.
fn symbols_at(addresses: &str) -> String {
    let number = |word: &str| match word.strip_prefix("0x") {
        Some(digits) => usize::from_str_radix(digits, 16).ok(),
        None => word.parse().ok(),
    };
    let addresses: Vec<usize> = addresses.split('+').filter_map(number).take(SYMBOLS_MAX).collect();
    let (_, functions) = functions_of(addresses.iter());
    let line = |address: &usize| Some(format!("{address:#x} {}\n", functions.get(address)?.first()?.name));
    "num_symbols: 1\n".to_owned() + &addresses.iter().filter_map(line).collect::<String>()
}

fn index() -> String {
    let rows = PAGES.iter().map(|(name, what)| {
        format!("<tr><td><a href='{name}?debug=1'>{name}</a></td><td>{what}</td></tr>\n")
    });
    format!(
        "<html>\n<head>\n<title>{PREFIX}/</title>\n</head>\n<body>\n<p>{PREFIX}/</p>\n\
         <p>Profiles for <code>go tool pprof</code>; with debug=1 as text.</p>\n\
         <table>\n{}</table>\n</body>\n</html>\n",
        rows.collect::<String>()
    )
}

fn wait(time: Duration, is_wanted: impl Fn() -> bool) {
    let end = Instant::now() + time;
    while let Some(left) = end.checked_duration_since(Instant::now()).filter(|_| is_wanted()) {
        std::thread::sleep(left.min(DISCONNECT_POLL_INTERVAL));
    }
}

fn unix_nanos() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

fn with_type(content: &'static str, body: String) -> Page {
    let mut page = Response::new(Bytes::from(body));
    page.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content));
    page.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    page
}

/// A binary profile, which browsers save as a file.
fn file(name: &str, body: Vec<u8>) -> Page {
    let mut page = with_type("application/octet-stream", String::new());
    *page.body_mut() = body.into();
    if let Ok(name) = HeaderValue::from_str(&format!("attachment; filename=\"{name}\"")) {
        page.headers_mut().insert(header::CONTENT_DISPOSITION, name);
    }
    page
}

/// An error. The header tells pprof to show the text to its user.
fn failure(status: StatusCode, text: &str) -> Page {
    let mut page = with_type(TEXT, format!("{text}\n"));
    *page.status_mut() = status;
    page.headers_mut().insert("x-go-pprof", HeaderValue::from_static("1"));
    page
}

fn redirect_to_index() -> Page {
    let text = format!("<a href=\"{PREFIX}/\">Temporary Redirect</a>.\n\n");
    let mut page = with_type("text/html; charset=utf-8", text);
    *page.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    page.headers_mut().insert(header::LOCATION, HeaderValue::from_static("/debug/pprof/"));
    page
}
