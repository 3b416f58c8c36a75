//! Sigma's case-insensitive wildcard matching: `*` matches any text and `?` one character.

/// Returns true if the text matches the pattern. Does not allocate, since every event is compared with dozens of
/// patterns.
pub(crate) fn matches_pattern(pattern: &str, text: &str) -> bool {
    let (mut pattern, mut text) = (pattern.chars(), text.chars());
    // The backtracking point: the pattern after the last star, and the text that the star has not consumed.
    let mut after_star = None;
    loop {
        let Some(found) = text.clone().next() else {
            return pattern.all(|rest| rest == '*');
        };
        match pattern.next() {
            Some('*') => after_star = Some((pattern.clone(), text.clone())),
            Some(wanted) if wanted == '?' || wanted.eq_ignore_ascii_case(&found) => {
                text.next();
            }
            _ => {
                // Let the star consume one more character, and retry.
                let Some((pattern_left, text_left)) = &mut after_star else {
                    return false;
                };
                text_left.next();
                (pattern, text) = (pattern_left.clone(), text_left.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::matches_pattern;

    #[test]
    fn stars_and_question_marks_stand_for_text() {
        for (pattern, text, expected) in [
            ("a", "A", true),
            ("a", "ab", false),
            ("a*", "abc", true),
            ("*c", "abc", true),
            ("*b*", "abc", true),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-b-b-d", false),
            ("*(??* more)", "denied (12 more)", true),
            ("*(??* more)", "denied (2 more)", false),
            ("", "", true),
            ("*", "", true),
            ("?", "", false),
            ("a?c", "aäc", true),
            ("*ä", "äää", true),
            ("*ab", "aab", true),
        ] {
            assert_eq!(matches_pattern(pattern, text), expected, "{pattern} {text}");
        }
    }
}
