//! The layout of every page.

use maud::{DOCTYPE, Markup, PreEscaped, html};

/// Base styles for colours, typography and tables. Each page appends its own rules.
pub const BASE_STYLE: &str = include_str!("base.css");

/// Response headers that prevent caching, content sniffing, framing and referrer leaks.
pub const SECURITY_HEADERS: [(&str, &str); 4] = [
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "no-referrer"),
];

/// An HTML document. Untrusted text belongs in `title` and `body`.
#[derive(Debug, Default)]
pub struct Document<'a> {
    pub title: &'a str,
    /// Styles and metadata, copied unchanged.
    pub head: Markup,
    pub body: Markup,
    /// Script elements that follow the body, copied unchanged.
    pub scripts: Markup,
}

impl Document<'_> {
    #[must_use]
    pub fn render(&self) -> String {
        let document = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (reveal_invisible(&html! { (self.title) })) }
                    (self.head)
                }
                body { (reveal_invisible(&self.body)) (self.scripts) }
            }
        };
        document.into_string()
    }
}

/// Replaces each invisible character with its code point. Templates never contain such characters, so they can only
/// come from data.
fn reveal_invisible(markup: &Markup) -> Markup {
    let mut revealed = String::with_capacity(markup.0.len());
    for c in markup.0.chars() {
        if is_invisible(c) {
            revealed.push_str(&format!("[U+{:04X}]", u32::from(c)));
        } else {
            revealed.push(c);
        }
    }
    PreEscaped(revealed)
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

    /// Asserts that `text` appears as `expected` in the title, in an attribute and in an element.
    fn assert_rendered_as(text: &str, expected: &str) {
        let document = Document {
            title: text,
            body: html! { p title=(text) { (text) } },
            ..Document::default()
        };
        let html = document.render();
        let rest =
            format!("<title>{expected}</title></head><body><p title=\"{expected}\">{expected}</p>");
        assert!(html.contains(&rest), "{html}");
    }

    #[test]
    fn no_text_becomes_markup() {
        assert_rendered_as(
            r#"</td><script>alert('1')</script>"&amp;"#,
            "&lt;/td&gt;&lt;script&gt;alert('1')&lt;/script&gt;&quot;&amp;amp;",
        );
    }

    #[test]
    fn invisible_characters_are_revealed_without_help_from_the_template() {
        assert_rendered_as(
            "a\u{202e}b\u{0}\u{200b}\n",
            "a[U+202E]b[U+0000][U+200B][U+000A]",
        );
        assert_rendered_as("żółć مرحبا 🦀", "żółć مرحبا 🦀");
    }
}
