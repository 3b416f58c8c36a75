//! An HTML writer for untrusted text.
//!
//! Markup can only come from string literals. All other text goes through [`HtmlWriter::text`] or its variants, which
//! escape special characters, make invisible characters visible, and truncate long text to keep the page readable.

use std::fmt::Write as _;

/// Longer text is truncated in the middle, because SPIFFE IDs tend to differ at the end.
const LENGTH_MAX: usize = 100;
/// Number of characters kept at the start and at the end.
const HEAD_AND_TAIL_LENGTHS: (usize, usize) = (60, 36);
/// The corresponding limits for sentences and lists.
const LONG_LENGTH_MAX: usize = 1_000;
const LONG_HEAD_AND_TAIL_LENGTHS: (usize, usize) = (700, 296);

/// An HTML document under construction.
#[derive(Debug, Default)]
pub struct HtmlWriter(String);

impl HtmlWriter {
    /// Appends trusted markup.
    pub fn markup(&mut self, markup: &'static str) -> &mut Self {
        self.0.push_str(markup);
        self
    }

    /// Appends short untrusted text, such as a name.
    pub fn text(&mut self, text: &str) -> &mut Self {
        self.text_up_to(text, LENGTH_MAX, HEAD_AND_TAIL_LENGTHS)
    }

    /// Appends untrusted text that may be a list or a sentence.
    pub fn long_text(&mut self, text: &str) -> &mut Self {
        self.text_up_to(text, LONG_LENGTH_MAX, LONG_HEAD_AND_TAIL_LENGTHS)
    }

    /// Appends untrusted text in full, for values that users copy or follow.
    pub fn untruncated_text(&mut self, text: &str) -> &mut Self {
        text.chars().for_each(|c| self.character(c));
        self
    }

    fn text_up_to(&mut self, text: &str, max: usize, kept: (usize, usize)) -> &mut Self {
        let length = text.chars().count();
        if length <= max {
            return self.untruncated_text(text);
        }
        let (beginning, end) = kept;
        text.chars().take(beginning).for_each(|c| self.character(c));
        self.0.push_str(" … ");
        text.chars()
            .skip(length.saturating_sub(end))
            .for_each(|c| self.character(c));
        self
    }

    /// Returns the finished document.
    #[must_use]
    pub fn finish(self) -> String {
        self.0
    }

    fn character(&mut self, c: char) {
        match c {
            '&' => self.0.push_str("&amp;"),
            '<' => self.0.push_str("&lt;"),
            '>' => self.0.push_str("&gt;"),
            '"' => self.0.push_str("&quot;"),
            '\'' => self.0.push_str("&#39;"),
            // Writing to a string cannot fail.
            c if is_invisible(c) => {
                let _ = write!(self.0, "[U+{:04X}]", u32::from(c));
            }
            c => self.0.push(c),
        }
    }
}

/// Returns true if a character is invisible or affects how others are displayed: control characters, bidirectional
/// marks, joiners, fillers and tags.
fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{ad}'
                | '\u{34f}'
                | '\u{61c}'
                | '\u{115f}'..='\u{1160}'
                | '\u{17b4}'..='\u{17b5}'
                | '\u{180b}'..='\u{180f}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{3164}'
                | '\u{feff}'
                | '\u{ffa0}'
                | '\u{fff0}'..='\u{fffb}'
                | '\u{e0000}'..='\u{e0fff}'
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(text: &str) -> String {
        let mut html = HtmlWriter::default();
        html.text(text);
        html.finish()
    }

    #[test]
    fn no_text_becomes_markup() {
        let text = r#"</td><script>alert('1')</script>"&amp;"#;
        let html = "&lt;/td&gt;&lt;script&gt;alert(&#39;1&#39;)&lt;/script&gt;&quot;&amp;amp;";
        assert_eq!(written(text), html);
    }

    #[test]
    fn what_nobody_sees_is_shown() {
        assert_eq!(
            written("a\u{202e}b\u{0}\u{200b}"),
            "a[U+202E]b[U+0000][U+200B]"
        );
        assert_eq!(written("żółć مرحبا 🦀"), "żółć مرحبا 🦀");
    }

    #[test]
    fn a_long_text_keeps_its_two_ends() {
        let text = format!("<{}>", "é".repeat(10_000));
        let html = written(&text);
        assert!(
            html.starts_with("&lt;é") && html.ends_with("é&gt;"),
            "{html}"
        );
        assert!(html.len() < 400);
        let longest = "x".repeat(LENGTH_MAX);
        assert_eq!(written(&longest), longest);
    }
}
