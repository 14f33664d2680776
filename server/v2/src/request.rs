//! Parses a request to `/v2/keys`. The checks, their order and their messages are etcd's.

use bytes::Bytes;
use http::Method;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use percent_encoding::percent_decode;
use trilith_gocompat::{parse_bool, parse_uint, quote};
use trilith_state::lease::TTL_MAX_SECONDS;

use crate::error::{self, Error, Kind};
use crate::path::Path;
use crate::record::Action;

/// The fields that a request may have. Others are ignored.
const FIELDS: [&str; 14] = [
    "dir",
    "noValueOnSuccess",
    "prevExist",
    "prevIndex",
    "prevValue",
    "quorum",
    "recursive",
    "refresh",
    "sorted",
    "stream",
    "ttl",
    "value",
    "wait",
    "waitIndex",
];

/// A valid request.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) path: Path,
    pub(crate) action: Action,
    /// POST: creates a child of `path` with a new name.
    pub(crate) is_post: bool,
    pub(crate) value: Bytes,
    pub(crate) dir: bool,
    pub(crate) recursive: bool,
    /// In seconds.
    pub(crate) ttl: Option<u64>,
    pub(crate) refresh: bool,
    /// Empty if it is not compared.
    pub(crate) prev_value: Bytes,
    /// 0 if it is not compared.
    pub(crate) prev_index: u64,
    pub(crate) quorum: bool,
    pub(crate) wait: bool,
    /// 0 for the next change.
    pub(crate) wait_index: u64,
    pub(crate) stream: bool,
    pub(crate) no_value_on_success: bool,
}

impl Request {
    /// `path` is the encoded part of the URL after `/v2/keys`.
    pub(crate) fn parse(head: &Parts, path: &str, body: &[u8]) -> Result<Request, Error> {
        let form = Form::read(head, body)?;
        let prev_index = form.number("prevIndex", error::INVALID_INDEX)?.unwrap_or(0);
        let wait_index = form.number("waitIndex", error::INVALID_INDEX)?.unwrap_or(0);
        // Lists are always sorted.
        let (recursive, _sorted, wait) = (form.flag("recursive")?, form.flag("sorted")?, form.flag("wait")?);
        let (dir, quorum, stream) = (form.flag("dir")?, form.flag("quorum")?, form.flag("stream")?);
        if wait && head.method != Method::GET {
            return Err(error::INVALID_FIELD.because(r#""wait" can only be used with GET requests"#));
        }

        if form.get("prevValue").is_some_and(Bytes::is_empty) {
            return Err(error::PREV_VALUE_REQUIRED.because(r#""prevValue" cannot be empty"#));
        }
        let [value, prev_value] =
            ["value", "prevValue"].map(|name| form.get(name).cloned().unwrap_or_default());
        let no_value_on_success = form.flag("noValueOnSuccess")?;
        let ttl = form.ttl()?;
        let prev_exist = form.boolean("prevExist", "prevExist")?;
        let refresh = form.boolean("refresh", "refresh")?.unwrap_or(false);
        if refresh && !value.is_empty() {
            return Err(error::VALUE_ON_REFRESH.because("A value was provided on a refresh"));
        }
        if refresh && ttl.is_none() {
            return Err(error::REFRESH_WITHOUT_TTL.because("No TTL value set"));
        }

        let action = action_of(&head.method, prev_exist, prev_index > 0 || !prev_value.is_empty());
        let path = Path::parse(&percent_decode(path.as_bytes()).collect::<Vec<_>>());
        Ok(Request {
            path: path.map_err(|limit| error::INVALID_FIELD.because(limit))?,
            action,
            is_post: head.method == Method::POST,
            value,
            dir,
            recursive,
            ttl: ttl.filter(|_| !action.removes()),
            refresh: refresh && matches!(action, Action::Set | Action::Update | Action::CompareAndSwap),
            prev_value,
            prev_index,
            quorum,
            // etcd answers a quorum read at once.
            wait: wait && !quorum,
            wait_index,
            stream,
            no_value_on_success,
        })
    }
}

fn action_of(method: &Method, prev_exist: Option<bool>, compares: bool) -> Action {
    match (method, prev_exist) {
        (&Method::POST, _) | (&Method::PUT, Some(false)) => Action::Create,
        (&Method::PUT, _) if compares => Action::CompareAndSwap,
        (&Method::PUT, Some(true)) => Action::Update,
        (&Method::PUT, None) => Action::Set,
        (&Method::DELETE, _) if compares => Action::CompareAndDelete,
        (&Method::DELETE, _) => Action::Delete,
        _ => Action::Get,
    }
}

/// The first value of each of [`FIELDS`].
#[derive(Default)]
struct Form([Option<Bytes>; FIELDS.len()]);

impl Form {
    /// The fields of the body take precedence over those of the URL.
    fn read(head: &Parts, body: &[u8]) -> Result<Form, Error> {
        let mut form = Form::default();
        if [Method::PUT, Method::POST].contains(&head.method)
            && media_type(head).eq_ignore_ascii_case("application/x-www-form-urlencoded")
        {
            form.add(body)?;
        }
        form.add(head.uri.query().unwrap_or_default().as_bytes())?;
        Ok(form)
    }

    fn add(&mut self, encoded: &[u8]) -> Result<(), Error> {
        for pair in encoded.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()) {
            if pair.contains(&b';') {
                return Err(error::INVALID_FORM.because("invalid semicolon separator in query"));
            }
            let mut parts = pair.splitn(2, |byte| *byte == b'=');
            let mut part = || unescape(parts.next().unwrap_or_default());
            let (name, value) = (part()?, part()?);
            if let Some(at) = FIELDS.iter().position(|field| field.as_bytes() == name) {
                self.0[at].get_or_insert(value.into());
            }
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&Bytes> {
        self.0[FIELDS.iter().position(|field| *field == name).expect("callers name only listed fields")]
            .as_ref()
    }

    fn parse<T>(&self, name: &str, parse: fn(&str) -> Option<T>) -> Result<Option<T>, ()> {
        self.get(name).map(|value| str::from_utf8(value).ok().and_then(parse).ok_or(())).transpose()
    }

    fn number(&self, name: &str, kind: Kind) -> Result<Option<u64>, Error> {
        let number = self.parse(name, |text| parse_uint(text, 10).ok());
        number.map_err(|()| kind.because(format!("invalid value for {name:?}")))
    }

    /// `shown` is the field's name in the error.
    fn boolean(&self, name: &str, shown: &str) -> Result<Option<bool>, Error> {
        let boolean = self.parse(name, |text| parse_bool(text).ok());
        boolean.map_err(|()| error::INVALID_FIELD.because(format!("invalid value for {shown}")))
    }

    fn flag(&self, name: &str) -> Result<bool, Error> {
        Ok(self.boolean(name, &format!("{name:?}"))?.unwrap_or(false))
    }

    /// An empty TTL is none.
    fn ttl(&self) -> Result<Option<u64>, Error> {
        if self.get("ttl").is_some_and(Bytes::is_empty) {
            return Ok(None);
        }
        match self.number("ttl", error::INVALID_TTL)? {
            Some(ttl) if ttl > TTL_MAX_SECONDS.unsigned_abs() => {
                Err(error::INVALID_TTL.because(format!("a TTL has at most {TTL_MAX_SECONDS} seconds")))
            }
            ttl => Ok(ttl),
        }
    }
}

/// The request's content type, without its parameters.
pub(crate) fn media_type(head: &Parts) -> &str {
    let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    content_type.unwrap_or_default().split(';').next().unwrap_or_default().trim()
}

/// Decodes a name or a value of a form. Unlike `percent_decode`, it refuses invalid escapes.
fn unescape(text: &[u8]) -> Result<Vec<u8>, Error> {
    let (mut bytes, mut at) = (Vec::with_capacity(text.len()), 0);
    while let Some(&byte) = text.get(at) {
        if byte != b'%' {
            bytes.push(if byte == b'+' { b' ' } else { byte });
            at += 1;
            continue;
        }

        let digit = |offset: usize| char::from(*text.get(at + offset)?).to_digit(16);
        let Some((high, low)) = digit(1).zip(digit(2)) else {
            let escape = quote(&text[at..text.len().min(at + 3)]);
            return Err(error::INVALID_FORM.because(format!("invalid URL escape {escape}")));
        };
        bytes.push((high * 16 + low) as u8);
        at += 3;
    }
    Ok(bytes)
}
