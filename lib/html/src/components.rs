//! Small building blocks: panels, badges, key figures and property lists.

use maud::{Markup, html};
use mintmark_identity::clock::Timestamp;

use crate::table::Cell;
use crate::text::LengthLimit;

/// The colour used for a state. The state is always conveyed in text as well.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    Good,
    Warn,
    Bad,
    Neutral,
}

impl Tone {
    #[must_use]
    pub fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Warn => "warn",
            Self::Bad => "bad",
            Self::Neutral => "neutral",
        }
    }
}

/// Renders the product's mark and name.
#[must_use]
pub fn logo() -> Markup {
    html! {
        span.logo {
            svg viewBox="0 0 24 24" aria-hidden="true" {
                circle cx="12" cy="12" r="10.5" {}
                path d="M7.5 16V8.5l4.5 5 4.5-5V16" {}
            }
            "Mintmark"
        }
    }
}

#[must_use]
pub fn badge(text: &str, tone: Tone) -> Markup {
    html! { span class={ "badge " (tone.class()) } { (LengthLimit::Name.truncate(text)) } }
}

/// Renders a card. `aside` appears opposite the heading, which may be empty.
#[must_use]
pub fn panel(heading: &str, aside: Markup, body: Markup) -> Markup {
    html! {
        section.panel {
            @if !heading.is_empty() { div.panel-head { h2 { (heading) } (aside) } }
            (body)
        }
    }
}

/// A key figure.
#[derive(Debug)]
pub struct Tile {
    pub label: &'static str,
    pub value: String,
    pub detail: String,
    pub tone: Tone,
}

impl Tile {
    pub fn new(label: &'static str, value: impl Into<String>, detail: impl Into<String>) -> Self {
        Self {
            label,
            value: value.into(),
            detail: detail.into(),
            tone: Tone::Neutral,
        }
    }

    #[must_use]
    pub fn with_tone(self, tone: Tone) -> Self {
        Self { tone, ..self }
    }
}

#[must_use]
pub fn tiles(tiles: &[Tile]) -> Markup {
    html! {
        dl.tiles {
            @for tile in tiles {
                div.card {
                    dt { (tile.label) }
                    dd class={ "figure " (tile.tone.class()) } { (tile.value) }
                    dd { small { (LengthLimit::Name.truncate(&tile.detail)) } }
                }
            }
        }
    }
}

/// Renders the properties of one object, omitting empty ones.
#[must_use]
pub fn facts(facts: &[(&str, Cell)], now: Timestamp) -> Markup {
    html! {
        dl.facts.panel {
            @for (label, cell) in facts.iter().filter(|(_, cell)| !cell.is_empty()) {
                div { dt { (label) } dd { (cell.render(now, LengthLimit::Sentence)) } }
            }
        }
    }
}

/// Renders a message as one paragraph, with its backticked parts as code.
///
/// Terminal messages start in lower case. The first word is capitalized unless it looks like a name or an ID.
#[must_use]
pub fn prose(text: &str) -> Markup {
    let mut text = LengthLimit::Sentence.truncate(text).replace('\n', " ");
    let first_word = text.split([' ', ',']).next().unwrap_or_default();
    if first_word.bytes().all(|byte| byte.is_ascii_lowercase())
        && let Some(initial) = text.get_mut(..1)
    {
        initial.make_ascii_uppercase();
    }
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prose_capitalizes_words_but_not_names() {
        for (text, expected) in [
            ("run `a <b>`\nagain", "Run <code>a &lt;b&gt;</code> again"),
            ("server-1 is sealed", "server-1 is sealed"),
            ("spiffe://a/b has 1 entry", "spiffe://a/b has 1 entry"),
            ("é", "é"),
            ("", ""),
        ] {
            assert_eq!(prose(text).0, expected);
        }
    }
}
