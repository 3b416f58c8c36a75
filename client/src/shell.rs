//! Shell quoting for printed commands.
//!
//! A quoted word is passed to the command unchanged, regardless of its contents.

use std::borrow::Cow;
use std::path::Path;

/// Quotes a word for a POSIX shell if necessary.
pub fn quote(word: &str) -> Cow<'_, str> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-:@+=,".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        Cow::Borrowed(word)
    } else {
        Cow::Owned(format!("'{}'", word.replace('\'', "'\\''")))
    }
}

/// Quotes a path for a POSIX shell if necessary.
pub fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_shell_would_change_is_quoted() {
        assert_eq!(quote("/etc/mintmark/tls"), "/etc/mintmark/tls");
        assert_eq!(quote("/a b/$(x)"), "'/a b/$(x)'");
        assert_eq!(quote("it's"), r"'it'\''s'");
        assert_eq!(quote(""), "''");
    }
}
