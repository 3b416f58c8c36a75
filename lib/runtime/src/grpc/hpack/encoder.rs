//! A test encoder that exercises all HPACK features: both tables, Huffman coding and table size updates.

use super::huffman::{CODE_LENGTHS, CODES_BY_LENGTH, SYMBOLS_BY_CODE};
use super::table::HeaderTable;
use super::write_integer;

/// How one field is written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FieldEncoding {
    pub(crate) representation: Representation,
    /// Whether to use a table index when one is available.
    pub(crate) prefer_table_index: bool,
    pub(crate) huffman: bool,
    /// A table size update to emit before the field, if it is the first field in the block.
    pub(crate) table_size_update: Option<usize>,
}

/// RFC 7541 section 6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Representation {
    Incremental,
    WithoutIndexing,
    NeverIndexed,
}

/// The encoder of one direction of a connection.
#[derive(Debug)]
pub(crate) struct Encoder(HeaderTable);

impl Encoder {
    pub(crate) fn new(table_size: usize) -> Self {
        Self(HeaderTable::new(table_size))
    }

    /// Encodes these fields as a header block.
    pub(crate) fn encode<'a>(
        &mut self,
        fields: impl IntoIterator<Item = (&'a [u8], &'a [u8], FieldEncoding)>,
    ) -> Vec<u8> {
        let mut block = Vec::new();
        for (name, value, style) in fields {
            if let Some(size) = style.table_size_update.filter(|_| block.is_empty()) {
                write_integer(&mut block, 5, 0x20, size);
                self.0.resize(size).unwrap();
            }
            self.field(&mut block, name, value, style);
        }
        block
    }

    /// Returns the index of the first field that matches the predicate.
    fn find(&self, is_wanted: impl Fn((&[u8], &[u8])) -> bool) -> Option<usize> {
        (1..)
            .map_while(|index| Some((index, self.0.get(index).ok()?)))
            .find_map(|(index, field)| is_wanted(field).then_some(index))
    }

    fn field(&mut self, block: &mut Vec<u8>, name: &[u8], value: &[u8], style: FieldEncoding) {
        let whole = self.find(|field| field == (name, value));
        if let (Some(index), true, false) = (
            whole,
            style.prefer_table_index,
            style.representation == Representation::NeverIndexed,
        ) {
            return write_integer(block, 7, 0x80, index);
        }
        let (prefix, flags) = match style.representation {
            Representation::Incremental => (6, 0x40),
            Representation::WithoutIndexing => (4, 0),
            Representation::NeverIndexed => (4, 0x10),
        };
        let index = self
            .find(|field| field.0 == name)
            .filter(|_| style.prefer_table_index);
        write_integer(block, prefix, flags, index.unwrap_or(0));
        if index.is_none() {
            write_string(block, name, style.huffman);
        }
        write_string(block, value, style.huffman);
        if style.representation == Representation::Incremental {
            self.0.insert(name, value);
        }
    }
}

fn write_string(block: &mut Vec<u8>, text: &[u8], huffman: bool) {
    if huffman {
        let coded = huffman_encode(text);
        write_integer(block, 7, 0x80, coded.len());
        block.extend(coded);
    } else {
        write_integer(block, 7, 0, text.len());
        block.extend(text);
    }
}

/// The code of a symbol, in the upper bits of a 32-bit window.
pub(crate) fn huffman_code_of_symbol(symbol: u16) -> (u64, usize) {
    let length = usize::from(CODE_LENGTHS[usize::from(symbol)]);
    let level = CODES_BY_LENGTH[length];
    let place = SYMBOLS_BY_CODE[level.symbol_offset..]
        .iter()
        .position(|other| *other == symbol)
        .unwrap();
    (level.first_code + ((place as u64) << (32 - length)), length)
}

/// Huffman-encodes a string, including padding.
pub(crate) fn huffman_encode(text: &[u8]) -> Vec<u8> {
    let mut coded = Vec::new();
    let (mut bits, mut count) = (0_u64, 0);
    for octet in text {
        let (code, length) = huffman_code_of_symbol(u16::from(*octet));
        bits |= (code << 32) >> count;
        count += length;
        while count >= 8 {
            coded.push(bits.to_be_bytes()[0]);
            bits <<= 8;
            count -= 8;
        }
    }
    if count > 0 {
        coded.push(bits.to_be_bytes()[0] | (0xff >> count));
    }
    coded
}
