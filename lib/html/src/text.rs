//! Formats text for display.

use std::fmt::Display;

/// Formats a count followed by the singular or plural of a regular noun, such as `1 entry` or `2 entries`.
pub fn count(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    match noun.strip_suffix('y') {
        _ if number == "1" => format!("1 {noun}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{number} {stem}ies"),
        _ => format!("{number} {noun}s"),
    }
}

/// Formats a number with thousands separators.
#[must_use]
pub fn format_number(number: u64) -> String {
    match number / 1_000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", format_number(thousands), number % 1_000),
    }
}

/// The length at which text is truncated to keep a page readable.
#[derive(Debug, Clone, Copy)]
pub enum LengthLimit {
    /// 100 characters, for names.
    Name,
    /// 1,000 characters, for sentences and lists.
    Sentence,
}

impl LengthLimit {
    /// Truncates long text in the middle, because SPIFFE IDs tend to differ at the end.
    #[must_use]
    pub fn truncate(self, text: &str) -> String {
        let (limit, head, tail) = match self {
            Self::Name => (100, 60, 36),
            Self::Sentence => (1_000, 700, 296),
        };
        let length = text.chars().count();
        if length <= limit {
            return text.to_owned();
        }
        let tail = text.chars().skip(length.saturating_sub(tail));
        text.chars()
            .take(head)
            .chain(" … ".chars())
            .chain(tail)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_noun_agrees_with_its_number() {
        assert_eq!(count(1, "entry"), "1 entry");
        assert_eq!(count(0, "entry"), "0 entries");
        assert_eq!(count(2, "API key"), "2 API keys");
        assert_eq!(count(11, "node"), "11 nodes");
        assert_eq!(count(format_number(1_002_030), "node"), "1,002,030 nodes");
    }

    #[test]
    fn a_long_text_keeps_its_two_ends() {
        let text = format!("<{}>", "é".repeat(10_000));
        for (limit, length) in [(LengthLimit::Name, 100), (LengthLimit::Sentence, 1_000)] {
            let short = limit.truncate(&text);
            assert!(short.starts_with("<é") && short.ends_with("é>"), "{short}");
            assert!(short.chars().count() <= length);
            let longest = "x".repeat(length);
            assert_eq!(limit.truncate(&longest), longest);
        }
    }
}
