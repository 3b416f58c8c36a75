//! Decodes text files in UTF-8 or UTF-16, with or without a byte order mark.
//!
//! Decoding is lossless. If the encoding is uncertain, it fails with the line number instead of guessing.

use std::borrow::Cow;

/// The input is not text, or its encoding cannot be determined.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// The input is not valid UTF-8, for example because it has an accented letter in a legacy Windows encoding.
    #[error(
        "line {line} contains the byte 0x{byte:02x}, which is not UTF-8: save the file as UTF-8"
    )]
    NotUtf8 {
        /// The 1-based line number.
        line: usize,
        /// The first byte that is not UTF-8.
        byte: u8,
    },
    /// The input has a NUL byte, typically because UTF-16 was appended to a UTF-8 file.
    #[error(
        "line {line} contains a zero byte, so part of the file may be UTF-16: save it as UTF-8"
    )]
    NulByte {
        /// The 1-based line number.
        line: usize,
    },
    /// The input starts as UTF-16, but is not valid UTF-16 throughout.
    #[error("the file appears to be malformed UTF-16: save it as UTF-8")]
    MalformedUtf16,
}

/// The start of a PEM block in UTF-8. If appended to a UTF-16 file, the block would decode as garbage and be skipped
/// silently.
const PEM_BEGIN: &[u8] = b"-----BEGIN ";

/// Decodes a file and strips its byte order mark.
///
/// # Errors
/// [`TextError`].
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // Detect UTF-16 without a byte order mark: files start with an ASCII character, and text contains no NUL.
        [first, 0, ..] if first.is_ascii() && *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, first, ..] if first.is_ascii() && *first != 0 => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes),
    }
}

/// Describes the first look-alike space or quotation mark, as inserted by web pages and word processors. Used in error
/// messages, because these characters are hard to spot.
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
