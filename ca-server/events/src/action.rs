//! Patterns that select audit events by action, such as `entry.create` or `entry.*`.

/// Returns true if `text` is a well-formed action name, optionally ending in `*`.
#[must_use]
pub fn is_action_pattern(text: &str) -> bool {
    let name = text.strip_suffix('*').unwrap_or(text);
    let is_letter = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || ".-_".contains(c);
    name.contains('.') && name.chars().all(is_letter)
}

/// Returns true if the pattern equals the action, or ends in `*` and is a prefix of it.
#[must_use]
pub fn matches_action_pattern(pattern: &str, action: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(beginning) => action.starts_with(beginning),
        None => action == pattern,
    }
}
