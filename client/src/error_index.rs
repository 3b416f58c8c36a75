//! The embedded error index, `docs/errors.md`.
//!
//! The next step suggested for an error is taken from this index, unless the code that reports the error has more
//! specific advice. This ensures that every error has a next step, and keeps the documentation in sync with the binary.

pub use mintmark_runtime::error_text::find_error_code;

const INDEX: &str = include_str!("../../docs/errors.md");

/// Returns the next step for an error code.
pub fn advice_for_code(code: &str) -> Option<&'static str> {
    cells(code)?.nth(1)
}

/// Returns the cells that follow the code in its table row.
fn cells(code: &str) -> Option<impl Iterator<Item = &'static str>> {
    INDEX.lines().find_map(|line| {
        let mut cells = line.strip_prefix("| ")?.strip_suffix(" |")?.split(" | ");
        (cells.next() == Some(code)).then_some(cells)
    })
}

/// Returns a code's meaning and next step, for `mintmark help MM-1234`.
pub fn explain_code(code: &str) -> Option<String> {
    let code = code.to_ascii_uppercase();
    let meaning = cells(&code)?.next()?;
    Some(format!(
        "{code}: {meaning}\nnext: {}",
        advice_for_code(&code)?
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_ascend_and_each_has_advice() {
        let rows = INDEX.lines().filter(|line| line.starts_with("| MM-"));
        let (mut count, mut last) = (0, "");
        for row in rows {
            let code = find_error_code(row).unwrap();
            assert!(code > last, "{code} stands after {last}");
            assert!(!advice_for_code(code).unwrap().is_empty(), "{row}");
            (count, last) = (count + 1, code);
        }
        assert!(count > 100, "{count}");
        assert_eq!(advice_for_code("MM-9999"), None);
    }

    #[test]
    fn a_code_is_explained() {
        let text = explain_code("mm-3203").unwrap();
        assert!(
            text.starts_with("MM-3203: ") && text.contains("next: "),
            "{text}"
        );
        assert_eq!(explain_code("MM-9999"), None);
        assert_eq!(explain_code("entry"), None);
    }
}
