//! An HPACK (RFC 7541) decoder, and a stateless encoder for single fields.
//!
//! The dynamic table never exceeds its initial size limit, no input causes a panic, and a string decodes to at most 8/5
//! of its encoded length. A decoder is unusable after an error, because it has missed the table updates in the rest of
//! the block.

use self::table::HeaderTable;

#[cfg(test)]
pub(super) mod encoder;
mod huffman;
mod table;

/// The default size of the dynamic table, RFC 9113 section 6.5.2.
pub(super) const DEFAULT_TABLE_SIZE: usize = 4096;

/// An error decoding a header block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HpackError {
    /// The block ends in the middle of a field.
    #[error("the header block is truncated")]
    Truncated,
    /// An integer is longer than any valid length or index.
    #[error("an integer in the header block is too large")]
    IntegerOverflow,
    /// An index beyond both tables.
    #[error("the header block refers to an invalid table index")]
    InvalidIndex,
    /// An invalid Huffman code, the end-of-string symbol, or invalid padding.
    #[error("a string in the header block has invalid Huffman encoding")]
    InvalidHuffmanCode,
    /// A dynamic table size update that is too large, or not at the start of the block.
    #[error("the header block contains an invalid dynamic table size update")]
    InvalidTableSizeUpdate,
}

/// One field of a header block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HeaderField<'a> {
    pub(super) name: &'a [u8],
    pub(super) value: &'a [u8],
    /// Whether intermediaries must never index the field, RFC 7541 section 6.2.3.
    pub(super) never_indexed: bool,
}

impl HeaderField<'_> {
    /// Returns the field's contribution to the header list size, RFC 9113 section 6.5.2.
    pub(super) const fn size(&self) -> usize {
        table::entry_size(self.name, self.value)
    }

    /// Appends the field as a literal with a new name and no Huffman coding, which neither uses nor changes a table.
    /// The encoding is shorter than [`Self::size`].
    pub(super) fn encode_literal(&self, block: &mut Vec<u8>) {
        block.push(if self.never_indexed { 0x10 } else { 0 });
        for text in [self.name, self.value] {
            write_integer(block, 7, 0, text.len());
            block.extend_from_slice(text);
        }
    }
}

/// Encodes an integer (RFC 7541 section 5.1), with `flags` in the bits above the prefix.
fn write_integer(block: &mut Vec<u8>, prefix: u32, flags: u8, value: usize) {
    let prefix_max = (1_usize << prefix) - 1;
    let octet = |value: usize| value.to_le_bytes()[0];
    if value < prefix_max {
        block.push(flags | octet(value));
        return;
    }
    block.push(flags | octet(prefix_max));
    let mut rest = value - prefix_max;
    while rest >= 0x80 {
        block.push(0x80 | octet(rest & 0x7f));
        rest >>= 7;
    }
    block.push(octet(rest));
}

/// Decodes the header blocks of one direction of a connection.
#[derive(Debug)]
pub(super) struct Decoder {
    table: HeaderTable,
    /// Reusable buffers for the current literal.
    name: Vec<u8>,
    value: Vec<u8>,
}

impl Decoder {
    /// Creates a decoder with an empty table limited to `table_size`.
    pub(super) fn new(table_size: usize) -> Self {
        Self {
            table: HeaderTable::new(table_size),
            name: Vec::new(),
            value: Vec::new(),
        }
    }

    /// Passes the fields of the next block to `sink` in order, stopping at the first error.
    pub(super) fn decode<E: From<HpackError>>(
        &mut self,
        block: &[u8],
        mut sink: impl FnMut(HeaderField<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut rest = BlockReader(block);
        let mut may_resize = true;
        while let Some(&first) = rest.0.first() {
            if first & 0xe0 == 0x20 {
                let size = rest.integer(5)?;
                if !may_resize {
                    return Err(HpackError::InvalidTableSizeUpdate.into());
                }
                self.table.resize(size)?;
                continue;
            }
            may_resize = false;
            if first & 0x80 != 0 {
                let (name, value) = self.table.get(rest.integer(7)?)?;
                sink(HeaderField {
                    name,
                    value,
                    never_indexed: false,
                })?;
                continue;
            }
            let indexed = first & 0x40 != 0;
            self.literal(&mut rest, if indexed { 6 } else { 4 })?;
            sink(HeaderField {
                name: &self.name,
                value: &self.value,
                never_indexed: !indexed && first & 0x10 != 0,
            })?;
            if indexed {
                self.table.insert(&self.name, &self.value);
            }
        }
        Ok(())
    }

    fn literal(&mut self, rest: &mut BlockReader<'_>, prefix: u32) -> Result<(), HpackError> {
        let index = rest.integer(prefix)?;
        if index == 0 {
            rest.string(&mut self.name)?;
        } else {
            let (name, _) = self.table.get(index)?;
            self.name.clear();
            self.name.extend_from_slice(name);
        }
        rest.string(&mut self.value)
    }
}

/// Buffer capacity retained for strings. Most strings fit within this size.
const RETAINED_STRING_MAX: usize = 1024;

/// The unread part of a block.
struct BlockReader<'a>(&'a [u8]);

/// Maximum number of octets after an integer's prefix: 28 bits, far more than any length or index here.
const INTEGER_OCTETS_MAX: u32 = 4;

impl<'a> BlockReader<'a> {
    fn octet(&mut self) -> Result<u8, HpackError> {
        let (first, rest) = self.0.split_first().ok_or(HpackError::Truncated)?;
        self.0 = rest;
        Ok(*first)
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8], HpackError> {
        let (taken, rest) = self
            .0
            .split_at_checked(count)
            .ok_or(HpackError::Truncated)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Decodes an integer, RFC 7541 section 5.1.
    fn integer(&mut self, prefix: u32) -> Result<usize, HpackError> {
        let prefix_max = (1_usize << prefix) - 1;
        let mut value = usize::from(self.octet()?) & prefix_max;
        if value < prefix_max {
            return Ok(value);
        }
        for position in 0..INTEGER_OCTETS_MAX {
            let octet = self.octet()?;
            value += usize::from(octet & 0x7f) << (7 * position);
            if octet & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(HpackError::IntegerOverflow)
    }

    /// Decodes a string (RFC 7541 section 5.2), replacing the contents of `into`.
    fn string(&mut self, into: &mut Vec<u8>) -> Result<(), HpackError> {
        into.clear();
        into.shrink_to(RETAINED_STRING_MAX);
        let huffman = self.0.first().is_some_and(|first| first & 0x80 != 0);
        let length = self.integer(7)?;
        let text = self.take(length)?;
        if huffman {
            return huffman::decode(text, into);
        }
        into.extend_from_slice(text);
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests;
