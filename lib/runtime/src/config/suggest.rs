//! Spelling suggestions.
//!
//! A candidate is suggested only if it is close enough for the input to be a plausible typo.

/// Returns the candidate closest to `word`, allowing one edit per three characters, and at least one.
pub fn closest_word<'a, S: AsRef<str>>(word: &str, candidates: &'a [S]) -> Option<&'a str> {
    let allowed = word.chars().count().checked_div(3).unwrap_or(0).max(1);
    candidates
        .iter()
        .map(|candidate| (distance(word, candidate.as_ref()), candidate.as_ref()))
        .filter(|(distance, _)| *distance <= allowed)
        .min()
        .map(|(_, candidate)| candidate)
}

/// Counts insertions, deletions, substitutions and adjacent transpositions.
fn distance(a: &str, b: &str) -> usize {
    strsim::osa_distance(&normal(a), &normal(b))
}

/// Normalizes case and hyphens, the most common mistakes, so that they do not count as edits.
fn normal(text: &str) -> String {
    text.chars()
        .map(|letter| {
            if letter == '-' {
                '_'
            } else {
                letter.to_ascii_lowercase()
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances() {
        for (a, b, expected) in [
            ("", "", 0),
            ("abc", "", 3),
            ("", "abc", 3),
            ("listen", "listen", 0),
            ("listen", "listem", 1),
            ("listen", "lisen", 1),
            ("listen", "litsen", 1),
            ("Data-Dir", "data_dir", 0),
            ("kitten", "sitting", 3),
        ] {
            assert_eq!(distance(a, b), expected, "{a} {b}");
            assert_eq!(distance(b, a), expected, "{b} {a}");
        }
    }

    #[test]
    fn only_near_words_are_suggested() {
        let known = ["listen", "trust_domain", "data_dir"];
        assert_eq!(closest_word("lisen", &known), Some("listen"));
        assert_eq!(closest_word("trustdomain", &known), Some("trust_domain"));
        assert_eq!(closest_word("data-dir", &known), Some("data_dir"));
        assert_eq!(closest_word("log", &known), None);
        assert_eq!(closest_word("x", &known), None);
        assert_eq!(closest_word::<&str>("listen", &[]), None);
    }
}
