//! Shortens the lists inside messages, which may have thousands of items in a fleet.

const ITEMS_MAX: usize = 10;

/// Joins the first items, and counts the rest.
pub fn summarize(items: &[impl AsRef<str>], separator: &str) -> String {
    let first: Vec<&str> = items.iter().take(ITEMS_MAX).map(AsRef::as_ref).collect();
    count_omitted(
        first.join(separator),
        separator,
        (items.len() - first.len()) as u64,
    )
}

/// Appends the number of omitted items, if there are any, to the items that are shown.
pub fn count_omitted(shown: String, separator: &str, omitted: u64) -> String {
    match omitted {
        0 => shown,
        more => format!("{shown}{separator}and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_list_is_shortened() {
        assert_eq!(summarize(&["a", "b"], ", "), "a, b");
        let summary = summarize(&["a"; 200], " ");
        assert_eq!(summary, "a a a a a a a a a a and 190 more");
    }
}
