//! The output of a decoder: a string that stops growing at its limit.

use trilith_gocompat::escape;

/// The text of one value.
#[derive(Debug)]
pub(crate) struct Text {
    string: String,
    bytes_max: usize,
    is_full: bool,
}

impl Text {
    pub(crate) fn new(bytes_max: usize) -> Text {
        Text { string: String::new(), bytes_max, is_full: false }
    }

    /// Whether something has been cut off, so that a decoder can stop.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Appends as much of a printable string as fits.
    pub(crate) fn push(&mut self, text: &str) {
        if self.is_full {
            return;
        }
        let mut fits = text.len().min(self.bytes_max - self.string.len());
        while !text.is_char_boundary(fits) {
            fits -= 1;
        }
        self.string.push_str(&text[..fits]);
        self.is_full = fits < text.len();
    }

    /// Appends any string. Characters that are not printable become Go's escapes, except tabs and line feeds.
    pub(crate) fn push_escaped(&mut self, text: &str) {
        for part in text.split_inclusive(|c| !is_printable(c)) {
            let Some(last) = part.chars().next_back().filter(|_| !self.is_full) else { return };
            if is_printable(last) {
                self.push(part);
            } else {
                let (printable, last) = part.split_at(part.len() - last.len_utf8());
                self.push(printable);
                self.push(&escape(last.as_bytes()));
            }
        }
    }

    /// Ends the current line, if there is one, and indents the next.
    pub(crate) fn begin_line(&mut self, depth: usize) {
        if !self.string.is_empty() {
            self.push("\n");
        }
        self.push(&"  ".repeat(depth));
    }

    pub(crate) fn finish(mut self) -> String {
        if self.is_full {
            self.string += &format!("\n(cut off after {} bytes)", self.string.len());
        }
        self.string
    }
}

/// Whether a terminal shows the character, instead of acting on it. Marks that reorder text are not printable.
pub(crate) fn is_printable(c: char) -> bool {
    matches!(c, ' '..='~' | '\n' | '\t')
        || (!c.is_ascii() && !escape(c.encode_utf8(&mut [0; 4]).as_bytes()).starts_with('\\'))
}

/// Whether the bytes are UTF-8 without control characters, other than tabs and line ends.
pub(crate) fn is_plain(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte >= b' ' || matches!(byte, b'\n' | b'\r' | b'\t'))
        && std::str::from_utf8(bytes).is_ok()
}
