//! The length of long random tests. They are short by default, so that an edit gets its verdict soon.

/// `short`, or `full` if `TRILITH_FULL` is set, as it is by `.ci/run --long`.
pub fn length<T>(short: T, full: T) -> T {
    if std::env::var_os("TRILITH_FULL").is_some_and(|value| !value.is_empty()) { full } else { short }
}
