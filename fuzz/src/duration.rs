//! The property of the Go durations in Kubernetes custom resources.

use mintmark_kubernetes::entries::go_duration::parse;

/// An accepted duration contains only numbers and units, and survives a round trip through milliseconds.
pub fn go_duration(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let Some(duration) = parse(&text) else {
        return;
    };
    let is_allowed = |c: char| c.is_ascii_digit() || ".nuµμmshd".contains(c);
    let unsigned = text.strip_prefix('+').unwrap_or(&text);
    assert!(unsigned.chars().all(is_allowed), "{text}");
    // Longer durations exceed the precision of the floating-point sum.
    if duration.as_secs() < 1_000_000 {
        let milliseconds = format!("{}ms", duration.as_millis());
        assert_eq!(parse(&milliseconds), Some(duration));
    }
}
