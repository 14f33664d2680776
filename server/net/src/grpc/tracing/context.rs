//! Parses the W3C headers `traceparent` and `tracestate`, with which a client says which trace its call belongs to.

use std::collections::HashSet;

use http::HeaderMap;

/// The flag of a trace that is recorded.
pub(super) const SAMPLED: u8 = 1;
/// All flags of version 0: `SAMPLED`, and 2 for a random trace id.
const KNOWN_FLAGS: u8 = 3;
/// Largest number of entries in a `tracestate`, and most characters of their keys and values.
const ENTRIES_MAX: usize = 32;
const KEY_BYTES_MAX: usize = 256;
const VALUE_BYTES_MAX: usize = 256;

/// The client's span, which is the parent of the call's span.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Parent {
    pub(super) trace_id: [u8; 16],
    pub(super) span_id: [u8; 8],
    pub(super) flags: u8,
    /// The `tracestate`, which belongs to other systems and is passed on unchanged.
    pub(super) state: String,
}

impl Parent {
    /// Parses the headers of a call. None if there is no `traceparent`, or if it is malformed.
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Parent> {
        let text = |name| headers.get(name)?.to_str().ok();
        let mut fields = text("traceparent")?.split('-');
        let [version] = bytes(fields.next()?)?;
        let (trace_id, span_id, [flags]) =
            (bytes(fields.next()?)?, bytes(fields.next()?)?, bytes(fields.next()?)?);

        // Later versions may add fields and flags; version 0 may not.
        let fits_version = version != 0 || fields.next().is_none() && flags <= KNOWN_FLAGS;
        let is_valid = fits_version && version != u8::MAX && trace_id != [0; 16] && span_id != [0; 8];
        let state = text("tracestate").and_then(state).unwrap_or_default();
        is_valid.then_some(Parent { trace_id, span_id, flags: flags & KNOWN_FLAGS, state })
    }

    pub(super) fn is_sampled(&self) -> bool {
        self.flags & SAMPLED != 0
    }
}

/// Parses lower-case hexadecimal digits.
fn bytes<const N: usize>(text: &str) -> Option<[u8; N]> {
    let is_digit = |digit: u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
    if text.len() != 2 * N || !text.bytes().all(is_digit) {
        return None;
    }
    let mut bytes = [0; N];
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&text[2 * at..][..2], 16).ok()?;
    }
    Some(bytes)
}

/// Parses a `tracestate`, and removes blanks around its entries. None if any entry is invalid: then all are dropped.
fn state(text: &str) -> Option<String> {
    let (mut known, mut entries) = (HashSet::new(), Vec::new());
    for entry in text.split(',').filter(|entry| !entry.is_empty()) {
        let (key, value) = entry.split_once('=')?;
        let (key, value) = (key.trim_start_matches([' ', '\t']), value.trim_end_matches([' ', '\t']));
        if !is_key(key) || !is_value(value) || !known.insert(key) || entries.len() == ENTRIES_MAX {
            return None;
        }
        entries.push(format!("{key}={value}"));
    }
    Some(entries.join(","))
}

/// Whether the key of an entry is valid: a system's name, or `tenant@system`.
fn is_key(key: &str) -> bool {
    let is_letter = |letter: u8| matches!(letter, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'*' | b'/');
    let (tenant, system) = key.split_once('@').map_or((None, key), |(tenant, system)| (Some(tenant), system));
    let system_max = if tenant.is_some() { 14 } else { KEY_BYTES_MAX };
    let is_tenant = |tenant: &str| {
        tenant.len() <= 241
            && tenant.starts_with(|first: char| first.is_ascii_alphanumeric())
            && tenant.bytes().all(is_letter)
    };
    tenant.is_none_or(is_tenant)
        && system.len() <= system_max
        && system.starts_with(|first: char| first.is_ascii_lowercase())
        && system.bytes().all(is_letter)
}

fn is_value(value: &str) -> bool {
    !value.is_empty()
        && value.len() <= VALUE_BYTES_MAX
        && value.bytes().all(|c| matches!(c, b' '..=b'~') && c != b'=')
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
    const SPAN: &str = "b7ad6b7169203331";

    fn parent(traceparent: &str, tracestate: &str) -> Option<Parent> {
        let mut headers = HeaderMap::new();
        headers.insert("traceparent", traceparent.parse().unwrap());
        headers.insert("tracestate", tracestate.parse().unwrap());
        Parent::from_headers(&headers)
    }

    #[test]
    fn only_well_formed_parents_count() {
        for (flags, sampled) in [("00", false), ("01", true), ("02", false), ("03", true)] {
            let parent = parent(&format!("00-{TRACE}-{SPAN}-{flags}"), "").unwrap();
            assert_eq!((parent.trace_id[0], parent.span_id[7], parent.is_sampled()), (0x0a, 0x31, sampled));
        }
        // Later versions of the format may have more fields and flags.
        assert!(parent(&format!("cc-{TRACE}-{SPAN}-09-more"), "").is_some());
        let zeros = "0".repeat(32);
        for wrong in [
            String::new(),
            format!("00-{TRACE}-{SPAN}"),
            format!("00-{TRACE}-{SPAN}-01-more"),
            format!("00-{TRACE}-{SPAN}-09"),
            format!("ff-{TRACE}-{SPAN}-01"),
            format!("00-{zeros}-{SPAN}-01"),
            format!("00-{TRACE}-{}-01", &zeros[..16]),
            format!("00-{}-{SPAN}-01", TRACE.to_uppercase()),
            format!("00-{}é-{SPAN}-01", &TRACE[2..]).replace('é', "+1"),
        ] {
            assert_eq!(parent(&wrong, ""), None, "{wrong}");
        }
    }

    #[test]
    fn a_valid_tracestate_is_propagated() {
        let state = |text: &str| parent(&format!("00-{TRACE}-{SPAN}-01"), text).unwrap().state;
        assert_eq!(state("rojo=00f067aa, congo@sys=t61rcWk "), "rojo=00f067aa,congo@sys=t61rcWk");
        let many: Vec<String> = (0..33).map(|number| format!("k{number}=v")).collect();
        for wrong in ["rojo", "rojo=", "Rojo=1", "a=1,a=2", "a=b=c", "@b=1", "a@=1", &many.join(",")] {
            assert_eq!(state(wrong), "", "{wrong}");
        }
        assert_eq!(state(&many[..32].join(",")), many[..32].join(","));
    }
}
