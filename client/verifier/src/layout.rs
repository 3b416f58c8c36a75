//! Paths in a log, relative to its root, that `mintmark_tlog::tile` does not name.

pub const CHECKPOINT_PATH: &str = "checkpoint";
/// Directory of the leaf bundles.
pub const LEAF_BUNDLES_DIR: &str = "tile/entries/";
/// Suffix of the marker file for a bundle that contains an erased leaf.
pub const ERASED_SUFFIX: &str = ".erased";
