//! Limits the message of an error. Some repeat a part of the request, and an unread error has only a small charge.

use std::borrow::Cow;

const MESSAGE_BYTES_MAX: usize = 2 << 10;

pub(crate) fn shortened(message: &str) -> Cow<'_, str> {
    if message.len() <= MESSAGE_BYTES_MAX {
        return message.into();
    }
    let end = (0..=MESSAGE_BYTES_MAX).rfind(|end| message.is_char_boundary(*end)).unwrap_or(0);
    format!("{}...", &message[..end]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_message_ends_between_characters() {
        assert_eq!(shortened(&"x".repeat(2048)), "x".repeat(2048));
        assert_eq!(shortened(&"€".repeat(1000)), "€".repeat(682) + "...");
    }
}
