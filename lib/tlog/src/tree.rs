//! Hashing and the compact right edge of an append-only Merkle tree.
//!
//! A [`Frontier`] of `n` leaves stores one hash per set bit of `n`, largest perfect subtree first, so appending a leaf
//! and computing the root each take at most 64 hash operations. Proofs require interior nodes, and are implemented in
//! [`crate::proof`].

use sha2::{Digest, Sha256};
use thiserror::Error;

/// A SHA-256 digest.
pub type Hash = [u8; HASH_LENGTH];

/// Length of a [`type@Hash`] in bytes.
pub const HASH_LENGTH: usize = 32;

/// Format version that [`Frontier::encode`] writes.
const FRONTIER_VERSION: u8 = 1;

/// Hash of a leaf (RFC 6962 section 2.1): SHA-256 of 0x00 and the data.
#[must_use]
pub fn leaf_hash(leaf_bytes: &[u8]) -> Hash {
    let mut hasher = Sha256::new();
    hasher.update([0]);
    hasher.update(leaf_bytes);
    hasher.finalize().into()
}

/// Hash of an interior node (RFC 6962 section 2.1): SHA-256 of 0x01 and both children.
#[must_use]
pub fn node_hash(left: &Hash, right: &Hash) -> Hash {
    let mut hasher = Sha256::new();
    hasher.update([1]);
    hasher.update(left);
    hasher.update(right);
    hasher.finalize().into()
}

/// Root of the empty tree (RFC 6962 section 2.1): SHA-256 of the empty string.
#[must_use]
pub fn empty_root() -> Hash {
    Sha256::digest([]).into()
}

/// A node whose perfect subtree was completed by a push. It never changes again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompletedNode {
    /// Height above the leaves; 0 is a leaf.
    pub level: u8,
    /// Position among the nodes of its level; it covers leaves
    /// `index << level .. (index + 1) << level`.
    pub index: u64,
    /// The root hash of the subtree below this node.
    pub hash: Hash,
}

/// The compact right edge of a tree, which is enough to append leaves and compute the root.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Frontier {
    size: u64,
    /// Roots of the perfect subtrees, the largest (leftmost) first.
    nodes: Vec<Hash>,
}

/// An error decoding a frontier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FrontierError {
    /// The format version is unknown to this build.
    #[error("unknown frontier format version {0}")]
    UnknownVersion(u8),
    /// The number of hashes does not match the tree size.
    #[error("frontier has the wrong length for its tree size")]
    WrongLength,
}

impl Frontier {
    /// The frontier of the empty tree.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Builds the frontier of `size` leaves from a function that returns the node at a level and index.
    pub(crate) fn from_nodes(size: u64, node: impl Fn(u8, u64) -> Option<Hash>) -> Option<Self> {
        let levels = (0..64_u8).rev().filter(|level| (size >> level) & 1 == 1);
        let nodes = levels.map(|level| node(level, (size >> level) ^ 1));
        let nodes = nodes.collect::<Option<_>>()?;
        Some(Self { size, nodes })
    }

    /// Number of leaves.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Appends a leaf, given its [`leaf_hash`], and returns the newly completed nodes, lowest first. The first node is
    /// the leaf itself.
    ///
    /// A tree with `u64::MAX` leaves is full. Pushing to a full tree has no effect and returns no nodes.
    pub fn push(&mut self, leaf: Hash) -> Vec<CompletedNode> {
        let index = self.size;
        let Some(size) = index.checked_add(1) else {
            return Vec::new();
        };
        let mut node = CompletedNode {
            level: 0,
            index,
            hash: leaf,
        };
        let mut completed = vec![node];
        // Each trailing 1 bit in the old size corresponds to a perfect subtree of equal height immediately to the left.
        for _ in 0..index.trailing_ones() {
            let Some(left) = self.nodes.pop() else { break };
            node = CompletedNode {
                level: node.level.saturating_add(1),
                index: node.index >> 1,
                hash: node_hash(&left, &node.hash),
            };
            completed.push(node);
        }
        self.nodes.push(node.hash);
        self.size = size;
        completed
    }

    /// Root hash (RFC 6962 section 2.1).
    #[must_use]
    pub fn root(&self) -> Hash {
        let mut from_the_right = self.nodes.iter().rev();
        let Some(smallest) = from_the_right.next() else {
            return empty_root();
        };
        from_the_right.fold(*smallest, |right, left| node_hash(left, &right))
    }

    /// Roots of the perfect subtrees, the largest (leftmost) first.
    #[must_use]
    pub fn nodes(&self) -> &[Hash] {
        &self.nodes
    }

    /// Encodes the frontier as a version byte, the big-endian size and the hashes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FRONTIER_VERSION];
        out.extend_from_slice(&self.size.to_be_bytes());
        out.extend_from_slice(self.nodes.as_flattened());
        out
    }

    /// Decodes the output of [`Frontier::encode`].
    ///
    /// # Errors
    /// If the version is unknown or the length does not match the size.
    pub fn decode(bytes: &[u8]) -> Result<Self, FrontierError> {
        let (version, rest) = bytes.split_first().ok_or(FrontierError::WrongLength)?;
        if *version != FRONTIER_VERSION {
            return Err(FrontierError::UnknownVersion(*version));
        }
        let (size, rest) = rest
            .split_first_chunk::<8>()
            .ok_or(FrontierError::WrongLength)?;
        let size = u64::from_be_bytes(*size);
        let (nodes, remainder) = rest.as_chunks::<HASH_LENGTH>();
        if !remainder.is_empty() || nodes.len() != size.count_ones() as usize {
            return Err(FrontierError::WrongLength);
        }
        Ok(Self {
            size,
            nodes: nodes.to_vec(),
        })
    }
}
