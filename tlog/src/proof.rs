//! Inclusion and consistency proofs, made from stored nodes and verified
//! without them.
//!
//! Always holds: a proof that this module makes for a size verifies against
//! the root of that size; verification reads every hash of a proof, so a proof
//! with something left over is refused.
//!
//! Not here: where nodes are stored ([`HashReader`] is the seam).

use std::error::Error as StdError;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use thiserror::Error;

use crate::tree::{Hash, empty_root, node_hash};

/// Reads completed nodes of a tree.
pub trait HashReader {
    /// The hash of the perfect subtree at `index` of `level` (0: leaves).
    ///
    /// # Errors
    /// [`ReadError::Missing`] when the store has no such node, and
    /// [`ReadError::Failed`] when it could not be read.
    fn node(&self, level: u8, index: u64) -> Result<Hash, ReadError>;
}

/// Why a node could not be read.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The tree, or what is kept of it, does not contain this node.
    #[error("node {index} of level {level} is missing")]
    Missing {
        /// Height above the leaves.
        level: u8,
        /// Position in its level.
        index: u64,
    },
    /// The store failed.
    #[error("node {index} of level {level} could not be read")]
    Failed {
        /// Height above the leaves.
        level: u8,
        /// Position in its level.
        index: u64,
        /// What the store said.
        source: Box<dyn StdError + Send + Sync>,
    },
}

/// Why a proof could not be made.
#[derive(Debug, Error)]
pub enum ProofError {
    /// The leaf lies beyond the tree that the proof is asked for.
    #[error("leaf {index} is not in a tree of {size} leaves")]
    LeafBeyondTree {
        /// Index of the leaf, from 0.
        index: u64,
        /// Tree size asked for.
        size: u64,
    },
    /// The older tree is larger than the newer one.
    #[error("a tree of {old_size} leaves is not a prefix of one of {new_size}")]
    SizesReversed {
        /// Leaves of the tree that is called older.
        old_size: u64,
        /// Leaves of the tree that is called newer.
        new_size: u64,
    },
    /// A node that the proof needs could not be read.
    #[error("a node of the tree could not be read")]
    Read(#[source] ReadError),
}

/// Why a proof does not prove what it claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ProofVerifyError {
    /// The leaf lies beyond the tree, or the older tree is larger.
    #[error("the sizes contradict each other")]
    InvalidTreeSizes,
    /// Too many or too few hashes for these sizes.
    #[error("the proof has the wrong number of hashes")]
    WrongProofLength,
    /// The computed root differs.
    #[error("the proof leads to another root")]
    WrongRoot,
}

impl From<ReadError> for ProofError {
    fn from(error: ReadError) -> Self {
        Self::Read(error)
    }
}

/// Root of the first `size` leaves.
///
/// # Errors
/// When a node cannot be read.
pub fn root_at_size(reader: &impl HashReader, size: u64) -> Result<Hash, ReadError> {
    if size == 0 {
        return Ok(empty_root());
    }
    range_root(reader, 0, size)
}

/// Proof that leaf `index` is in the tree of `size` leaves (RFC 6962
/// section 2.1.1), nearest sibling first.
///
/// # Errors
/// When the leaf is not in that tree or a node cannot be read.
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
    // Walks down to the leaf; at most 64 steps, because each one halves the
    // power of two that covers the range.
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

/// Proof that the tree of `old_size` leaves is a prefix of the one of `new_size` leaves
/// (RFC 6962 section 2.1.2). Empty when the sizes are equal or `old_size` is 0.
///
/// # Errors
/// When `old_size` exceeds `new_size` or a node cannot be read.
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
    // The verifier knows the old root itself, so it is left out when it is the
    // very node reached.
    if start > 0 {
        proof.push(range_root(reader, start, end)?);
    }
    proof.reverse();
    Ok(proof)
}

/// Checks that a leaf with this [`crate::leaf_hash`] stands at `index` of the
/// tree of `size` leaves with this root.
///
/// # Errors
/// What is wrong with the proof.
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

/// Checks that the tree of `old_size` leaves with `old_root` is a prefix of the
/// tree of `new_size` leaves with `new_root`.
///
/// # Errors
/// What is wrong with the proof.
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
    // Where the old tree is one perfect subtree of the new one, its root is
    // the start, and the proof leaves it out.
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

/// Root of the leaves `start..end`. `start` must be a multiple of the smallest
/// power of two that covers the length, as every range of RFC 6962 is.
fn range_root(reader: &impl HashReader, start: u64, end: u64) -> Result<Hash, ReadError> {
    let mut length = end - start;
    let mut root: Option<Hash> = None;
    let mut edge = end;
    // From the smallest perfect subtree, on the right, to the largest.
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

/// Reads a proof as texts have it, one hash per line up to an empty line, and returns what follows too. `None` if a line is
/// no hash, or there are more than `max_hashes`.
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
