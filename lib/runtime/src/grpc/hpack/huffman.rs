//! A decoder for HPACK's Huffman code (RFC 7541 section 5.2 and appendix B).
//!
//! The code is canonical, so all tables are computed from the code lengths at compile time. The caller limits the
//! length of strings.

use super::HpackError;

/// The code length in bits of each symbol: the 256 octets, then end-of-string.
#[rustfmt::skip]
pub(super) const CODE_LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28,
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10,
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5,
    6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23,
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25,
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
    30,
];

/// The end-of-string symbol, which may only appear truncated, as padding.
const END: u16 = 256;

/// The maximum code length.
const BITS_MAX: usize = 30;

/// The codes of one length. Codes are compared as the upper bits of a 32-bit window.
#[derive(Clone, Copy)]
pub(super) struct CodesOfLength {
    /// The lowest code of this length.
    pub(super) first_code: u64,
    /// Exclusive upper bound of the windows that start with a code of this length or shorter.
    limit: u64,
    /// The offset of this length's symbols in [`SYMBOLS_BY_CODE`].
    pub(super) symbol_offset: usize,
}

/// The codes, indexed by length.
pub(super) const CODES_BY_LENGTH: [CodesOfLength; BITS_MAX + 1] = levels();

/// All symbols, sorted by code length and then by value.
pub(super) const SYMBOLS_BY_CODE: [u16; CODE_LENGTHS.len()] = symbols();

const fn levels() -> [CodesOfLength; BITS_MAX + 1] {
    let mut levels = [CodesOfLength {
        first_code: 0,
        limit: 0,
        symbol_offset: 0,
    }; BITS_MAX + 1];
    let (mut next, mut symbol_offset, mut length) = (0, 0, 1);
    while length <= BITS_MAX {
        let first_code = next;
        let (mut count, mut symbol) = (0, 0);
        while symbol < CODE_LENGTHS.len() {
            if CODE_LENGTHS[symbol] as usize == length {
                next += 1 << (32 - length);
                count += 1;
            }
            symbol += 1;
        }
        levels[length] = CodesOfLength {
            first_code,
            limit: next,
            symbol_offset,
        };
        symbol_offset += count;
        length += 1;
    }
    // Check that the code is complete, meaning that every window starts with a valid code.
    assert!(next == 1 << 32);
    levels
}

const fn symbols() -> [u16; CODE_LENGTHS.len()] {
    let mut symbols = [0; CODE_LENGTHS.len()];
    let (mut next, mut length) = (0, 1);
    while length <= BITS_MAX {
        let mut symbol = 0;
        while symbol <= END {
            if CODE_LENGTHS[symbol as usize] as usize == length {
                symbols[next] = symbol;
                next += 1;
            }
            symbol += 1;
        }
        length += 1;
    }
    symbols
}

/// Returns the symbol at the start of `window`, and the length of its code.
fn symbol_at(window: u64) -> Option<(u16, usize)> {
    let (length, level) = CODES_BY_LENGTH
        .iter()
        .enumerate()
        .find(|(_, level)| window < level.limit)?;
    let place = usize::try_from((window - level.first_code) >> (32 - length)).ok()?;
    Some((*SYMBOLS_BY_CODE.get(level.symbol_offset + place)?, length))
}

/// Appends the decoded text to `output`.
///
/// # Errors
/// [`HpackError::InvalidHuffmanCode`] for padding that is longer than seven bits or not all ones, and for
/// the end-of-string symbol.
pub(super) fn decode(text: &[u8], output: &mut Vec<u8>) -> Result<(), HpackError> {
    let mut octets = text.iter();
    // The undecoded bits, left-aligned and followed by zeros.
    let (mut bits, mut count) = (0_u64, 0_usize);
    loop {
        while count <= 56
            && let Some(octet) = octets.next()
        {
            bits |= u64::from(*octet) << (56 - count);
            count += 8;
        }
        let (symbol, length) = symbol_at(bits >> 32).ok_or(HpackError::InvalidHuffmanCode)?;
        if length > count {
            // Only padding remains, which must be a prefix of the end-of-string symbol.
            let padding_is_ones = bits.leading_ones() as usize == count;
            return if count < 8 && padding_is_ones {
                Ok(())
            } else {
                Err(HpackError::InvalidHuffmanCode)
            };
        }
        output.push(u8::try_from(symbol).map_err(|_| HpackError::InvalidHuffmanCode)?);
        bits <<= length;
        count -= length;
    }
}
