//! The latest events of a kind, such as elections and errors, for the console. Their memory is bounded.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use crate::log_value::unix_time;

const EVENTS_MAX: usize = 10;
const ERROR_CHARS_MAX: usize = 500;

/// The errors that this process has logged, including those that a warning names as its cause.
pub static ERRORS: Recent<String> = Recent::new();

/// Keeps the latest distinct events, each with its time in milliseconds since 1970.
#[derive(Debug)]
pub struct Recent<T>(Mutex<VecDeque<(i64, T)>>);

impl<T: Clone + PartialEq> Recent<T> {
    pub(crate) const fn new() -> Recent<T> {
        Recent(Mutex::new(VecDeque::new()))
    }

    pub(crate) fn push(&self, event: T) {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.retain(|(_, earlier)| *earlier != event);
        events.truncate(EVENTS_MAX - 1);
        events.push_front((unix_time().as_millis() as i64, event));
    }

    /// The events, newest first.
    pub fn list(&self) -> Vec<(i64, T)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }
}

/// Adds the start of a message to [`ERRORS`].
pub fn add_error(message: &str) {
    ERRORS.push(message.chars().take(ERROR_CHARS_MAX).collect());
}
