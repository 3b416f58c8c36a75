//! Trees that are read from untrusted tiles.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::collections::BTreeMap;

use mintmark_tlog::checked_tiles::{CheckedTiles, TileMismatch, edge_tiles};
use mintmark_tlog::prefix::TreePrefix;
use mintmark_tlog::tile::{TileId, TileLevel, tiles_added};
use mintmark_tlog::{Checkpoint, Hash, HashReader, leaf_hash};
use proptest::prelude::*;

use crate::naive::{self, Store};

/// Two levels of full tiles are below this one.
const SIZE: usize = 66_000;

struct Published {
    checkpoint: Checkpoint,
    tiles: BTreeMap<TileId, Vec<Hash>>,
}

fn publish(size: usize) -> Published {
    let store = Store::of(&naive::leaves(size));
    let hash_tiles = tiles_added(0, size as u64).filter(|id| id.level != TileLevel::Entries);
    let hashes = |id: &TileId| {
        let (level, first, width) = id.node_range();
        let nodes = first..first + u64::from(width);
        nodes.map(|it| store.node(level, it).unwrap()).collect()
    };
    Published {
        checkpoint: Checkpoint {
            origin: "example.org/audit/1".to_owned(),
            size: size as u64,
            root: store.frontier.root(),
        },
        tiles: hash_tiles.map(|id| (id, hashes(&id))).collect(),
    }
}

impl Published {
    fn open(&self) -> Result<CheckedTiles, TileMismatch> {
        let edge = edge_tiles(self.checkpoint.size).map(|id| self.tiles[&id].clone());
        CheckedTiles::open(&self.checkpoint, edge.collect())
    }

    /// The hashes of all leaves, and how many tiles that took beside the edge.
    fn read(&self) -> Result<(Vec<Hash>, usize), TileMismatch> {
        let mut tiles = self.open()?;
        let (mut hashes, mut fetched) = (Vec::new(), 0);
        for number in 0..self.checkpoint.size.div_ceil(256) {
            while let Some(id) = tiles.next_missing(0, number) {
                tiles.add(id, self.tiles[&id].clone())?;
                fetched += 1;
            }
            hashes.extend_from_slice(tiles.get(0, number).unwrap());
        }
        Ok((hashes, fetched))
    }
}

#[test]
fn every_leaf_is_read_and_every_tile_fetched_once() {
    for size in [1, 255, 256, 257, 512, SIZE] {
        let published = publish(size);
        let (hashes, fetched) = published.read().unwrap();
        let leaves = naive::leaves(size);
        assert!(
            hashes.iter().eq(leaves
                .iter()
                .map(|it| leaf_hash(it))
                .collect::<Vec<_>>()
                .iter())
        );
        let edge = edge_tiles(size as u64).count();
        assert_eq!(fetched + edge, published.tiles.len(), "{size}");
    }
}

#[test]
fn tiles_beyond_the_tree_are_neither_asked_for_nor_there() {
    let tiles = publish(300).open().unwrap();
    for (level, number) in [(0, 2), (0, u64::MAX), (1, 1), (2, 0), (7, 0), (9, 0)] {
        assert_eq!(tiles.next_missing(level, number), None, "{level}/{number}");
        assert_eq!(tiles.get(level, number), None, "{level}/{number}");
    }
}

#[test]
fn a_tile_of_the_wrong_width_is_refused() {
    let mut published = publish(700);
    for width in [0, 255] {
        let id = "tile/0/001".parse().unwrap();
        published.tiles.get_mut(&id).unwrap().truncate(width);
        let refused = published.read().unwrap_err();
        assert_eq!(
            refused.to_string(),
            "tile/0/001 does not match the checkpoint"
        );
    }
    let edge = "tile/0/002.p/188".parse().unwrap();
    published.tiles.get_mut(&edge).unwrap().pop();
    assert!(matches!(published.open(), Err(TileMismatch::Altered(id)) if id == edge));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn one_altered_hash_in_any_tile_is_noticed_and_its_tile_named(
        size in 1_usize..1_500,
        tile in any::<prop::sample::Index>(),
        place in any::<prop::sample::Index>(),
        bit in 0_u8..8,
    ) {
        let mut published = publish(size);
        let id = *tile.get(&published.tiles.keys().copied().collect::<Vec<_>>());
        let hashes = published.tiles.get_mut(&id).unwrap();
        hashes[place.index(id.width.into())][31] ^= 1 << bit;
        match published.read() {
            Err(TileMismatch::Altered(named)) => prop_assert_eq!(named, id),
            Err(TileMismatch::EdgeTileAltered) => prop_assert!(id.width < 256),
            Ok(_) => prop_assert!(false, "{} of {} was altered unnoticed", id, size),
        }
    }
}

#[test]
fn a_prefix_continues_the_tree_and_authenticates_its_full_tiles() {
    for size in [256, 700, 65_536 + 768] {
        let log = publish(size);
        let size = log.checkpoint.size;
        let mut edge: Vec<_> = edge_tiles(size).map(|id| log.tiles[&id].concat()).collect();
        let prefix = TreePrefix::from_tiles(size, &edge).unwrap();
        assert_eq!((prefix.size(), prefix.root()), (size, log.checkpoint.root));
        assert_eq!(prefix.checked_tiles(), log.open().unwrap());
        let tiles = (0..=u8::MAX).flat_map(|level| prefix.tile(level).concat());
        assert_eq!(tiles.collect::<Vec<_>>(), edge.concat());

        assert!(TreePrefix::from_tiles(size + 256, &edge).is_err());
        edge.push(vec![0; 32]);
        assert!(TreePrefix::from_tiles(size, &edge).is_err());
    }
    let empty = TreePrefix::from_tiles(0, &[b""; 0]).unwrap();
    assert_eq!(empty, TreePrefix::default());
}
