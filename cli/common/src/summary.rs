//! Shortens the lists inside messages, which may have thousands of items in a fleet.

const ITEMS_MAX: usize = 10;

/// Joins the first items, and counts the rest.
pub fn summarize(items: &[impl AsRef<str>], separator: &str) -> String {
    let first: Vec<&str> = items.iter().take(ITEMS_MAX).map(AsRef::as_ref).collect();
    match items.len() - first.len() {
        0 => first.join(separator),
        more => format!("{}{separator}and {more} more", first.join(separator)),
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
