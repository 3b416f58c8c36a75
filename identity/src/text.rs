//! Text as people save it.
//!
//! Responsible for: turning the bytes of a file into text, whatever editor wrote them: with a byte order mark or
//! without, in UTF-8 or UTF-16.
//! Always holds: text is never changed and nothing is left out; where the encoding is not certain, the error names the
//! line.
//! Not here: what the text means, and files (`mintmark-runtime`).

use std::borrow::Cow;

/// Bytes that are not text, or text in an encoding that they do not tell.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// A byte that does not occur in UTF-8, such as an accented letter as old editors on Windows write it.
    #[error("line {line} has the byte 0x{byte:02x}, which is not UTF-8: save the file as UTF-8")]
    NotUtf8 {
        /// Counted from 1.
        line: usize,
        /// The first byte that is not UTF-8.
        byte: u8,
    },
    /// A zero byte. No text has one, but what a program adds in UTF-16 to a file in UTF-8 is full of them.
    #[error("line {line} has a zero byte, as if a part of the file were UTF-16: save it as UTF-8")]
    NulByte {
        /// Counted from 1.
        line: usize,
    },
    /// It begins as UTF-16, but the rest is not.
    #[error("the file begins like UTF-16 and is damaged: save it as UTF-8")]
    MalformedUtf16,
}

/// What a certificate or key in UTF-8 begins with. Added to a file in UTF-16, it would be read as a row of strange
/// letters, and be left out.
const PEM_BEGIN: &[u8] = b"-----BEGIN ";

/// The text of a file, without its byte order mark.
///
/// # Errors
/// [`TextError`].
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // Without a mark: files begin with a letter of ASCII, and no text has a zero.
        [first, 0, ..] if first.is_ascii() && *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, first, ..] if first.is_ascii() && *first != 0 => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes),
    }
}

/// A character that web pages and word processors put in the place of a space or a quotation mark, if a line has one: for
/// errors, because nobody sees the difference.
#[must_use]
pub fn find_lookalike_character(line: &str) -> Option<&'static str> {
    line.chars().find_map(|character| match character {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => Some("a no-break space instead of an ordinary one"),
        '\u{3000}' => Some("a wide space instead of an ordinary one"),
        '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}' => Some("an invisible character"),
        '“' | '”' | '„' | '‘' | '’' => {
            Some("a typographic quotation mark: write \" or '")
        }
        _ => None,
    })
}

fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let line_of = |at: usize| {
        let before = bytes.iter().take(at);
        before.filter(|byte| **byte == b'\n').count() + 1
    };
    if let Some(at) = bytes.iter().position(|byte| *byte == 0) {
        return Err(TextError::NulByte { line: line_of(at) });
    }
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let at = error.valid_up_to();
        TextError::NotUtf8 {
            line: line_of(at),
            byte: bytes.get(at).copied().unwrap_or_default(),
        }
    })?;
    Ok(Cow::Borrowed(text))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'_, str>, TextError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    if !rest.is_empty() || bytes.windows(PEM_BEGIN.len()).any(|part| part == PEM_BEGIN) {
        return Err(TextError::MalformedUtf16);
    }
    let units = pairs.iter().map(|pair| unit(*pair));
    let text: Result<String, _> = char::decode_utf16(units).collect();
    text.map(Cow::Owned).map_err(|_| TextError::MalformedUtf16)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn in_units(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    proptest! {
        #[test]
        fn every_way_to_save_a_text_gives_the_text(text in "[a-z][ -~äöü€😀\n]{0,40}") {
            let marked = format!("\u{feff}{text}");
            let saved = [
                text.clone().into_bytes(),
                marked.clone().into_bytes(),
                in_units(&marked, u16::to_le_bytes),
                in_units(&marked, u16::to_be_bytes),
                in_units(&text, u16::to_le_bytes),
                in_units(&text, u16::to_be_bytes),
            ];
            for bytes in saved {
                let read = decode_text(&bytes);
                prop_assert_eq!(read.as_deref(), Ok(text.as_str()));
            }
        }
    }

    #[test]
    fn what_only_looks_like_syntax_is_named() {
        assert_eq!(find_lookalike_character("name = \"a b\""), None);
        for (line, says) in [
            ("name =\u{a0}\"a\"", "no-break"),
            ("name = “a”", "typographic"),
            ("\u{200b}name", "invisible"),
        ] {
            assert!(
                find_lookalike_character(line).unwrap().contains(says),
                "{line}"
            );
        }
    }

    #[test]
    fn what_is_not_certain_is_named() {
        let old = decode_text(b"name: a\nplace: Z\xfcrich\n").unwrap_err();
        assert_eq!(
            old,
            TextError::NotUtf8 {
                line: 2,
                byte: 0xfc
            }
        );
        assert_eq!(
            decode_text(b"\xff\xfea").unwrap_err(),
            TextError::MalformedUtf16
        );
        assert_eq!(
            decode_text(b"a\nb\0c\0").unwrap_err(),
            TextError::NulByte { line: 2 }
        );
        assert_eq!(decode_text(b"").unwrap(), "");
    }
}
