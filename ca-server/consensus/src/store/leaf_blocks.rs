//! The encoding of a compressed block of consecutive audit leaves.
//!
//! A block is a sequence of runs, each compressed separately with DEFLATE, so that reading one leaf inflates one run.
//! Runs, and the leaves within a run, are each preceded by their length as a varint.

use std::ops::Range;

use bytes::Bytes;
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec;
use prost::encoding::{decode_varint, encode_varint};

/// Leaves in a block. Part of the stored format.
pub const BLOCK_LEAVES: u64 = 256;
/// Leaves in a run. Part of the stored format.
const RUN_LEAVES: usize = 32;
/// A compressed leaf consists mostly of hashes, so higher levels would use more CPU for little gain.
const COMPRESSION_LEVEL: u8 = 2;

/// Encodes the leaves of one block.
pub fn encode(leaves: &[Bytes]) -> Vec<u8> {
    let (mut block, mut run) = (Vec::new(), Vec::new());
    for leaves in leaves.chunks(RUN_LEAVES) {
        run.clear();
        for leaf in leaves {
            push_item(leaf, &mut run);
        }
        push_item(&compress_to_vec(&run, COMPRESSION_LEVEL), &mut block);
    }
    block
}

/// Decodes the leaves at the given offsets in a block. Returns `None` if the block is malformed or too short.
pub fn decode(mut block: &[u8], offsets: Range<usize>) -> Option<Vec<Bytes>> {
    let mut leaves = Vec::with_capacity(offsets.len());
    for first in (0..offsets.end).step_by(RUN_LEAVES) {
        let compressed = take_item(&mut block)?;
        let end = first.saturating_add(RUN_LEAVES);
        if end <= offsets.start {
            continue;
        }
        let run = decompress_to_vec(compressed).ok()?;
        let mut rest = run.as_slice();
        for offset in first..end.min(offsets.end) {
            let leaf = take_item(&mut rest)?;
            if offset >= offsets.start {
                // Copy the leaf, because a slice would keep the entire run in memory.
                leaves.push(Bytes::copy_from_slice(leaf));
            }
        }
    }
    Some(leaves)
}

fn push_item(item: &[u8], out: &mut Vec<u8>) {
    encode_varint(item.len() as u64, out);
    out.extend_from_slice(item);
}

fn take_item<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(decode_varint(input).ok()?).ok()?;
    let (item, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some(item)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_range_of_a_block_decodes_and_a_truncated_block_does_not() {
        let leaves: Vec<Bytes> = (0..=255_u8).map(|n| vec![n; n.into()].into()).collect();
        let block = encode(&leaves);
        for range in [0..256, 0..1, 31..33, 32..64, 100..101, 255..256] {
            let decoded = decode(&block, range.clone());
            assert_eq!(decoded.as_deref(), leaves.get(range));
        }
        for length in 0..block.len() {
            assert_eq!(decode(&block[..length], 255..256), None);
        }
        assert_eq!(decode(&block, 255..257), None);
    }
}
