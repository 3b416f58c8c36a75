//! Formats text for display.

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
