//! Generation and verification of inclusion and consistency proofs.
//!
//! Proofs are generated from the nodes in a [`HashReader`], and verify against the root for the requested tree size.
//! Verification does not need any stored nodes. It must consume every hash, so a proof with extra hashes is rejected.

use std::error::Error as StdError;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use thiserror::Error;

use crate::tree::{Hash, empty_root, node_hash};

/// Reads completed nodes of a tree.
pub trait HashReader {
    /// Returns the hash of the perfect subtree at `index` on `level`. Level 0 contains the leaves.
    ///
    /// # Errors
    /// [`ReadError::Missing`] when the store has no such node, and
    /// [`ReadError::Failed`] when it could not be read.
    fn node(&self, level: u8, index: u64) -> Result<Hash, ReadError>;
}

/// An error reading a node.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The node is not in the tree, or is no longer retained.
    #[error("node {index} of level {level} is missing")]
    Missing {
        /// Height above the leaves.
        level: u8,
        /// Position in its level.
        index: u64,
    },
    /// The store failed.
    #[error("cannot read node {index} of level {level}")]
    Failed {
        /// Height above the leaves.
        level: u8,
        /// Position in its level.
        index: u64,
        /// The underlying storage error.
        source: Box<dyn StdError + Send + Sync>,
    },
}

/// An error generating a proof.
#[derive(Debug, Error)]
pub enum ProofError {
    /// The leaf index is outside the requested tree.
    #[error("leaf {index} is not in a tree of {size} leaves")]
    LeafBeyondTree {
        /// Index of the leaf, from 0.
        index: u64,
        /// The requested tree size.
        size: u64,
    },
    /// The older tree is larger than the newer one.
    #[error("a tree of {old_size} leaves is not a prefix of one of {new_size}")]
    SizesReversed {
        /// The size of the old tree.
        old_size: u64,
        /// The size of the new tree.
        new_size: u64,
    },
    /// A node that the proof needs could not be read.
    #[error("cannot read a tree node")]
    Read(#[from] ReadError),
}

/// An error verifying a proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ProofVerifyError {
    /// The leaf index is outside the tree, or the old tree is larger than the new one.
    #[error("the tree sizes are inconsistent")]
    InvalidTreeSizes,
    /// Too many or too few hashes for these sizes.
    #[error("the proof has the wrong number of hashes")]
    WrongProofLength,
    /// The computed root differs.
    #[error("the proof does not match the root hash")]
    WrongRoot,
}

/// Computes the root of the first `size` leaves.
///
/// # Errors
/// If a node cannot be read.
pub fn root_at_size(reader: &impl HashReader, size: u64) -> Result<Hash, ReadError> {
    if size == 0 {
        return Ok(empty_root());
    }
    range_root(reader, 0, size)
}

/// Generates the inclusion proof for leaf `index` in the tree of `size` leaves (RFC 6962 section 2.1.1), nearest
/// sibling first.
///
/// # Errors
/// If the leaf is not in that tree or a node cannot be read.
pub fn inclusion_proof(
    reader: &impl HashReader,
    index: u64,
    size: u64,
) -> Result<Vec<Hash>, ProofError> {
    if index >= size {
        return Err(ProofError::LeafBeyondTree { index, size });
    }
    let mut proof = Vec::new();
    let (mut start, mut end) = (0, size);
    // Walk down to the leaf. This takes at most 64 steps, because each step halves the power of two that covers the
    // range.
    while end - start > 1 {
        let middle = start + split_point(end - start);
        if index < middle {
            proof.push(range_root(reader, middle, end)?);
            end = middle;
        } else {
            proof.push(range_root(reader, start, middle)?);
            start = middle;
        }
    }
    proof.reverse();
    Ok(proof)
}

/// Generates the proof that the tree of `old_size` leaves is a prefix of the tree of `new_size` leaves (RFC 6962
/// section 2.1.2). The proof is empty if the sizes are equal or `old_size` is 0.
///
/// # Errors
/// If `old_size` exceeds `new_size` or a node cannot be read.
pub fn consistency_proof(
    reader: &impl HashReader,
    old_size: u64,
    new_size: u64,
) -> Result<Vec<Hash>, ProofError> {
    if old_size > new_size {
        return Err(ProofError::SizesReversed { old_size, new_size });
    }
    if old_size == 0 || old_size == new_size {
        return Ok(Vec::new());
    }
    let mut proof = Vec::new();
    let (mut start, mut end) = (0, new_size);
    while end > old_size {
        let middle = start + split_point(end - start);
        if old_size <= middle {
            proof.push(range_root(reader, middle, end)?);
            end = middle;
        } else {
            proof.push(range_root(reader, start, middle)?);
            start = middle;
        }
    }
    // If this node is the old root, omit it: the verifier already has it.
    if start > 0 {
        proof.push(range_root(reader, start, end)?);
    }
    proof.reverse();
    Ok(proof)
}

/// Verifies that the leaf with this [`crate::leaf_hash`] is at `index` in the tree with this `size` and `root`.
///
/// # Errors
/// If the proof is invalid.
pub fn verify_inclusion(
    leaf: &Hash,
    index: u64,
    size: u64,
    proof: &[Hash],
    root: &Hash,
) -> Result<(), ProofVerifyError> {
    if index >= size {
        return Err(ProofVerifyError::InvalidTreeSizes);
    }
    let (mut node, mut last) = (index, size - 1);
    let mut hash = *leaf;
    for sibling in proof {
        if last == 0 {
            return Err(ProofVerifyError::WrongProofLength);
        }
        if node & 1 == 1 || node == last {
            hash = node_hash(sibling, &hash);
            climb_to_right_child(&mut node, &mut last);
        } else {
            hash = node_hash(&hash, sibling);
        }
        node >>= 1;
        last >>= 1;
    }
    if last != 0 {
        return Err(ProofVerifyError::WrongProofLength);
    }
    if hash == *root {
        Ok(())
    } else {
        Err(ProofVerifyError::WrongRoot)
    }
}

/// Verifies that the tree of `old_size` leaves with `old_root` is a prefix of the tree of `new_size` leaves with
/// `new_root`.
///
/// # Errors
/// If the proof is invalid.
pub fn verify_consistency(
    old_size: u64,
    old_root: &Hash,
    new_size: u64,
    new_root: &Hash,
    proof: &[Hash],
) -> Result<(), ProofVerifyError> {
    if old_size > new_size {
        return Err(ProofVerifyError::InvalidTreeSizes);
    }
    if old_size == new_size || old_size == 0 {
        let same = if old_size == new_size {
            old_root == new_root
        } else {
            *old_root == empty_root()
        };
        return match (proof.is_empty(), same) {
            (false, _) => Err(ProofVerifyError::WrongProofLength),
            (true, false) => Err(ProofVerifyError::WrongRoot),
            (true, true) => Ok(()),
        };
    }
    let (mut node, mut last) = (old_size - 1, new_size - 1);
    let shared = node.trailing_ones();
    node >>= shared;
    last >>= shared;
    // If the old tree is a perfect subtree of the new tree, the proof omits the old root, so use it as the starting
    // hash.
    let (seed, rest) = if node == 0 {
        (old_root, proof)
    } else {
        proof
            .split_first()
            .ok_or(ProofVerifyError::WrongProofLength)?
    };
    let (mut old_hash, mut new_hash) = (*seed, *seed);
    for sibling in rest {
        if last == 0 {
            return Err(ProofVerifyError::WrongProofLength);
        }
        if node & 1 == 1 || node == last {
            old_hash = node_hash(sibling, &old_hash);
            new_hash = node_hash(sibling, &new_hash);
            climb_to_right_child(&mut node, &mut last);
        } else {
            new_hash = node_hash(&new_hash, sibling);
        }
        node >>= 1;
        last >>= 1;
    }
    if last != 0 {
        return Err(ProofVerifyError::WrongProofLength);
    }
    if old_hash == *old_root && new_hash == *new_root {
        Ok(())
    } else {
        Err(ProofVerifyError::WrongRoot)
    }
}

/// Skips the levels at which a node on the right edge has no sibling.
fn climb_to_right_child(node: &mut u64, last: &mut u64) {
    while *node & 1 == 0 && *node != 0 {
        *node >>= 1;
        *last >>= 1;
    }
}

/// The largest power of two smaller than `length`, which must be at least 2.
fn split_point(length: u64) -> u64 {
    debug_assert!(length > 1, "a single leaf is not split");
    1 << (63 - (length - 1).leading_zeros())
}

/// Computes the root of the leaves `start..end`. `start` must be a multiple of the smallest power of two that covers
/// the length, which holds for every range in RFC 6962.
fn range_root(reader: &impl HashReader, start: u64, end: u64) -> Result<Hash, ReadError> {
    let mut length = end - start;
    let mut root: Option<Hash> = None;
    let mut edge = end;
    // Combine the perfect subtrees from right to left, smallest first.
    while length > 0 {
        let level = length.trailing_zeros();
        edge -= 1 << level;
        length &= length - 1;
        let hash = reader.node(level as u8, edge >> level)?;
        root = Some(match root {
            None => hash,
            Some(right) => node_hash(&hash, &right),
        });
    }
    Ok(root.unwrap_or_else(empty_root))
}

/// Parses one base64 hash per line up to an empty line, and returns the hashes and the remaining text. Returns `None`
/// if a line is not a hash or there are more than `max_hashes`.
pub(crate) fn parse_hash_lines(mut text: &str, max_hashes: usize) -> Option<(Vec<Hash>, &str)> {
    let mut hashes: Vec<Hash> = Vec::new();
    loop {
        let (line, rest) = text.split_once('\n')?;
        if line.is_empty() {
            return Some((hashes, rest));
        }
        hashes.push(BASE64.decode(line).ok()?.try_into().ok()?);
        if hashes.len() > max_hashes {
            return None;
        }
        text = rest;
    }
}
