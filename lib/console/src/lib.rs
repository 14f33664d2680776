//! The web console's files, and the responses that serve them. A member and `etcdctl console` serve the same ones.
//!
//! The files in `page/` are embedded as they are, so a build needs no Node. They refer to each other and to the JSON
//! gateway only by relative URLs, and their policy lets a browser load nothing else.
#![forbid(unsafe_code)]

use http::{Response, StatusCode, header};

/// The path of the console, beside the gateway's `/v3/`.
pub const PATH: &str = "/console/";

/// The gateway's paths with which the page reads from one member.
pub const READS: [&str; 8] = [
    "/v3/trilith/activity",
    "/v3/trilith/find",
    "/v3/trilith/history",
    "/v3/trilith/overview",
    "/v3/trilith/slow",
    "/v3/trilith/usage",
    "/v3/trilith/watchers",
    "/v3/watch",
];

/// Whether the page reads with this path of the gateway. Its only other request is a login.
pub fn is_read(path: &str) -> bool {
    READS.contains(&path) || path == "/v3/trilith/diagnose"
}

/// With trusted types and no policy for them, the browser itself refuses to turn a string into markup.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("../page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embed![
    "activity.js",
    "api.js",
    "changes.js",
    "charts.js",
    "cluster.js",
    "console.css",
    "disks.js",
    "dom.js",
    "findings.js",
    "format.js",
    "icon.svg",
    "index.html",
    "keys.js",
    "login.js",
    "main.js",
    "search.js",
    "space.js",
    "tree.js",
    "treemap.js",
    "value.js",
    "view.js",
];

/// The response to a GET request for this path, if it belongs to the console.
pub fn file(path: &str) -> Option<Response<String>> {
    if PATH.strip_suffix('/') == Some(path) {
        let redirect = Response::builder().status(StatusCode::TEMPORARY_REDIRECT);
        return redirect.header(header::LOCATION, &PATH[1..]).body(String::new()).ok();
    }

    let name = path.strip_prefix(PATH).map(|name| if name.is_empty() { "index.html" } else { name })?;
    let (_, content) = FILES.iter().find(|(other, _)| *other == name)?;
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let response = Response::builder()
        .header(header::CONTENT_TYPE, content_type)
        .header(header::CONTENT_SECURITY_POLICY, SECURITY_POLICY)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        // The URL of `etcdctl console` contains its token.
        .header(header::REFERRER_POLICY, "no-referrer")
        // Files of two releases must not meet after an upgrade.
        .header(header::CACHE_CONTROL, "no-cache");
    Some(response.body((*content).to_owned()).expect("the headers are valid"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_page_is_served() {
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/page")).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap();
            let served = file(&format!("{PATH}{name}")).map(Response::into_body);
            assert_eq!(
                served,
                (name != "types.d.ts").then(|| std::fs::read_to_string(&path).unwrap()),
                "{name}"
            );
        }
    }

    #[test]
    fn other_paths_are_left_to_the_caller() {
        assert_eq!(file("/console").unwrap().headers()[header::LOCATION], "console/");
        for path in ["/", "/consoles", "/console/../Cargo.toml", "/console/main.js/"] {
            assert!(file(path).is_none(), "{path}");
        }
    }
}
