//! Log paths that are not defined in `mintmark_tlog::tile`, relative to the root of the log.

pub const CHECKPOINT_PATH: &str = "checkpoint";
/// In a copy that lacks dropped events: the index of its first event, in decimal.
pub const DROPPED_PATH: &str = "dropped";
/// Directory of the leaf bundles.
pub const LEAF_BUNDLES_DIR: &str = "tile/entries/";
/// Suffix of the marker file for a bundle that contains an erased leaf.
pub const ERASED_SUFFIX: &str = ".erased";
