//! Inclusion and consistency proofs.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use mintmark_tlog::proof::{ProofError, ProofVerifyError, ReadError};
use mintmark_tlog::tree::empty_root;
use mintmark_tlog::{
    Hash, HashReader, consistency_proof, inclusion_proof, leaf_hash, root_at_size,
    verify_consistency, verify_inclusion,
};
use proptest::prelude::*;

use crate::naive::{self, Store};

const SIZE_MAX: usize = 40;

#[test]
fn every_inclusion_proof_of_small_trees_is_the_rfc_path_and_verifies() {
    let leaves = naive::leaves(SIZE_MAX);
    let store = Store::of(&leaves);
    for size in 1..=SIZE_MAX {
        let root = naive::root(&leaves[..size]);
        assert_eq!(root_at_size(&store, size as u64).unwrap(), root);
        for index in 0..size {
            let proof = inclusion_proof(&store, index as u64, size as u64).unwrap();
            assert_eq!(
                proof,
                naive::path(index, &leaves[..size]),
                "{index} in {size}"
            );
            let leaf = leaf_hash(&leaves[index]);
            verify_inclusion(&leaf, index as u64, size as u64, &proof, &root).unwrap();
        }
    }
}

#[test]
fn every_consistency_proof_of_small_trees_is_the_rfc_proof_and_verifies() {
    let leaves = naive::leaves(SIZE_MAX);
    let store = Store::of(&leaves);
    for new in 0..=SIZE_MAX {
        let new_root = naive::root(&leaves[..new]);
        for old in 0..=new {
            let old_root = naive::root(&leaves[..old]);
            let proof = consistency_proof(&store, old as u64, new as u64).unwrap();
            assert_eq!(
                proof,
                naive::consistency(old, &leaves[..new]),
                "{old} to {new}"
            );
            verify_consistency(old as u64, &old_root, new as u64, &new_root, &proof).unwrap();
        }
    }
}

#[test]
fn an_inclusion_proof_for_another_leaf_place_size_or_root_is_refused() {
    let leaves = naive::leaves(21);
    let store = Store::of(&leaves);
    let root = naive::root(&leaves);
    let leaf = leaf_hash(&leaves[12]);
    let proof = inclusion_proof(&store, 12, 21).unwrap();
    verify_inclusion(&leaf, 12, 21, &proof, &root).unwrap();

    let other = leaf_hash(b"another");
    assert_eq!(
        verify_inclusion(&other, 12, 21, &proof, &root),
        Err(ProofVerifyError::WrongRoot)
    );
    assert_eq!(
        verify_inclusion(&leaf, 13, 21, &proof, &root),
        Err(ProofVerifyError::WrongRoot)
    );
    assert_eq!(
        verify_inclusion(&leaf, 12, 40, &proof, &root),
        Err(ProofVerifyError::WrongProofLength)
    );
    assert_eq!(
        verify_inclusion(&leaf, 12, 21, &proof, &other),
        Err(ProofVerifyError::WrongRoot)
    );
    assert_eq!(
        verify_inclusion(&leaf, 21, 21, &proof, &root),
        Err(ProofVerifyError::InvalidTreeSizes)
    );
    assert_eq!(
        verify_inclusion(&leaf, 0, 0, &[], &root),
        Err(ProofVerifyError::InvalidTreeSizes)
    );

    let short = &proof[..proof.len() - 1];
    assert_eq!(
        verify_inclusion(&leaf, 12, 21, short, &root),
        Err(ProofVerifyError::WrongProofLength)
    );
    let long = [proof.clone(), vec![other]].concat();
    assert_eq!(
        verify_inclusion(&leaf, 12, 21, &long, &root),
        Err(ProofVerifyError::WrongProofLength)
    );
}

#[test]
fn a_consistency_proof_of_a_rewritten_log_is_refused() {
    let leaves = naive::leaves(21);
    let mut rewritten = leaves.clone();
    rewritten[3] = b"rewritten".to_vec();
    let store = Store::of(&rewritten);
    let (honest_old, new_root) = (naive::root(&leaves[..9]), naive::root(&rewritten));
    let proof = consistency_proof(&store, 9, 21).unwrap();
    let verify =
        |old, new, proof: &[Hash]| verify_consistency(old, &honest_old, new, &new_root, proof);
    assert_eq!(verify(9, 21, &proof), Err(ProofVerifyError::WrongRoot));
    assert_eq!(
        verify(21, 9, &proof),
        Err(ProofVerifyError::InvalidTreeSizes)
    );
    assert_eq!(
        verify(9, 21, &proof[1..]),
        Err(ProofVerifyError::WrongProofLength)
    );
    assert_eq!(verify(9, 21, &[]), Err(ProofVerifyError::WrongProofLength));
    assert_eq!(
        verify(9, 9, &proof),
        Err(ProofVerifyError::WrongProofLength)
    );
    assert_eq!(verify(9, 9, &[]), Err(ProofVerifyError::WrongRoot));
    assert_eq!(
        verify(0, 21, &[]),
        Err(ProofVerifyError::WrongRoot),
        "not the empty root"
    );
    assert_eq!(
        verify_consistency(0, &empty_root(), 21, &new_root, &[]),
        Ok(())
    );
}

#[test]
fn proofs_beyond_the_tree_are_not_made() {
    let store = Store::of(&naive::leaves(4));
    let beyond = inclusion_proof(&store, 4, 4);
    assert!(matches!(
        beyond,
        Err(ProofError::LeafBeyondTree { index: 4, size: 4 })
    ));
    let reversed = consistency_proof(&store, 5, 4);
    assert!(matches!(
        reversed,
        Err(ProofError::SizesReversed {
            old_size: 5,
            new_size: 4
        })
    ));
    let missing = inclusion_proof(&store, 0, 8);
    let Err(ProofError::Read(ReadError::Missing { level: 2, index: 1 })) = missing else {
        panic!("{missing:?}");
    };
}

proptest! {
    #[test]
    fn proofs_in_larger_trees_verify_and_no_altered_one_does(
        size in 1usize..600, pick in any::<prop::sample::Index>(),
        hash_pick in any::<prop::sample::Index>(), bit in 0usize..256,
    ) {
        let leaves = naive::leaves(size);
        let store = Store::of(&leaves);
        let (index, size) = (pick.index(size) as u64, size as u64);
        let root = root_at_size(&store, size).unwrap();
        let leaf = store.node(0, index).unwrap();
        let mut proof = inclusion_proof(&store, index, size).unwrap();
        prop_assert_eq!(verify_inclusion(&leaf, index, size, &proof, &root), Ok(()));
        let old_root = root_at_size(&store, index).unwrap();
        let mut consistency = consistency_proof(&store, index, size).unwrap();
        prop_assert_eq!(verify_consistency(index, &old_root, size, &root, &consistency), Ok(()));
        if !proof.is_empty() {
            let at = hash_pick.index(proof.len());
            proof[at][bit / 8] ^= 1 << (bit % 8);
            prop_assert!(verify_inclusion(&leaf, index, size, &proof, &root).is_err());
        }
        if !consistency.is_empty() {
            let at = hash_pick.index(consistency.len());
            consistency[at][bit / 8] ^= 1 << (bit % 8);
            prop_assert!(
                verify_consistency(index, &old_root, size, &root, &consistency).is_err()
            );
        }
    }

    #[test]
    fn verification_of_garbage_never_panics(
        index in any::<u64>(), size in any::<u64>(),
        proof in prop::collection::vec(any::<[u8; 32]>(), 0..70),
    ) {
        prop_assert!(verify_inclusion(&[0; 32], index, size, &proof, &[1; 32]).is_err());
        prop_assert!(verify_consistency(index, &[0; 32], size, &[1; 32], &proof).is_err());
    }
}
