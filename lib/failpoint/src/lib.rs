//! Failpoints: named places in the code where a test can inject a delay, an error or a crash.
//!
//! Names and protocol are those of etcd's gofail. Failpoints are set at startup through `GOFAIL_FAILPOINTS`, or later
//! over HTTP at the address in `GOFAIL_HTTP`.
//!
//! Without the feature `on`, as in releases, [`hit`] compiles to nothing and the variables are ignored. With it, `hit`
//! costs one atomic load while no failpoint is set. A sleep blocks the calling thread, as it blocks the goroutine in
//! etcd.
#![forbid(unsafe_code)]

#[cfg(feature = "on")]
mod http;
#[cfg(feature = "on")]
mod points;
#[cfg(feature = "on")]
mod term;

#[cfg(feature = "on")]
pub use points::{hit, is_set};

/// Evaluates a failpoint. Returns the argument of a `return` action, which the caller uses as an error or a switch.
#[cfg(not(feature = "on"))]
#[inline(always)]
pub fn hit(_name: &'static str) -> Option<String> {
    None
}

/// Whether the failpoint is set, in which case `hit` may block.
#[cfg(not(feature = "on"))]
#[inline(always)]
pub fn is_set(_name: &'static str) -> bool {
    false
}

/// Plants a bug for the simulator to find: while the point `$name` is set, the function returns `$wrong` and skips its
/// body.
///
/// It must be the first statement of its function, so the real control flow reads as if it were not there.
#[macro_export]
macro_rules! plant {
    ($name:literal, $wrong:expr) => {
        if $crate::hit($name).is_some() {
            return $wrong;
        }
    };
}

/// Sets the failpoints in `terms` (`GOFAIL_FAILPOINTS`) and listens at `http` (`GOFAIL_HTTP`).
///
/// # Errors
/// A term is malformed, or the address cannot be bound.
#[cfg(feature = "on")]
pub fn start(http: Option<&str>, terms: Option<&str>) -> Result<(), String> {
    points::set_all(terms.unwrap_or_default())?;
    match http {
        Some(address) => http::listen(address).map_err(|error| format!("failpoint: {address}: {error}")),
        None => Ok(()),
    }
}

/// Does nothing: failpoints are compiled out.
///
/// # Errors
/// None without the feature `on`.
#[cfg(not(feature = "on"))]
pub fn start(_http: Option<&str>, _terms: Option<&str>) -> Result<(), String> {
    Ok(())
}
