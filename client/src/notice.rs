//! Prints notices to stderr, and escapes untrusted text for display in a terminal.

use std::borrow::Cow;
use std::io::Write as _;

/// Prints a message on stderr. Write errors are ignored, and affect neither the command nor its exit code.
pub fn print_note(text: &str) {
    print_styled_note(&visible(text));
}

/// Prints trusted, styled text on stderr, with colour if the terminal supports it.
pub fn print_styled_note(text: &str) {
    let _ = writeln!(anstream::stderr(), "{text}");
}

/// Escapes characters that would move the cursor, change colours or reverse text direction. Process and identity names
/// are untrusted and may contain them.
pub fn visible(text: &str) -> Cow<'_, str> {
    if !text.contains(|c| c != '\n' && is_terminal_control(c)) {
        return Cow::Borrowed(text);
    }
    let lines: Vec<_> = text.split('\n').map(to_one_line).collect();
    Cow::Owned(lines.join("\n"))
}

/// Escapes control characters, including newlines.
pub fn to_one_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        if is_terminal_control(c) {
            line.extend(c.escape_default());
        } else {
            line.push(c);
        }
    }
    line
}

/// Returns true for control and bidirectional formatting characters.
pub fn is_terminal_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
