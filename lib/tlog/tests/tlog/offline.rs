//! Proofs in files (C2SP tlog-proof).

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use mintmark_tlog::checkpoint::OpenCheckpointError;
use mintmark_tlog::note::NoteSigner;
use mintmark_tlog::offline::{OfflineProof, OfflineProofError, OfflineVerifyError};
use mintmark_tlog::{Checkpoint, inclusion_proof, leaf_hash};
use proptest::prelude::*;

use crate::naive::{self, Store};

const ORIGIN: &str = "example.org/audit/1";

fn signer(seed: u8) -> NoteSigner {
    NoteSigner::from_seed(ORIGIN, &[seed; 32]).unwrap()
}

/// A proof with its leaf in the extra data.
fn proof(index: usize, size: usize) -> OfflineProof {
    let leaves = naive::leaves(size);
    let store = Store::of(&leaves);
    let checkpoint = Checkpoint {
        origin: ORIGIN.to_owned(),
        size: size as u64,
        root: store.frontier.root(),
    };
    OfflineProof {
        extra: leaves[index].clone(),
        index: index as u64,
        hashes: inclusion_proof(&store, index as u64, size as u64).unwrap(),
        checkpoint: signer(1).sign(&checkpoint.to_text()).unwrap().to_string(),
    }
}

#[test]
fn the_text_is_that_of_the_specification() {
    let proof = proof(2, 3);
    let text = proof.to_string();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], "c2sp.org/tlog-proof@v1");
    assert!(lines[1].starts_with("extra "), "{text}");
    assert_eq!(lines[2], "index 2");
    assert_eq!(lines[3].len(), 44, "a hash: {text}");
    assert_eq!(lines[4..7], ["", ORIGIN, "3"]);
    assert!(text.ends_with(&proof.checkpoint));
}

#[test]
fn only_the_leaf_and_the_key_of_the_log_verify() {
    let proof = proof(4, 9);
    let leaf = leaf_hash(&proof.extra);
    let checkpoint = proof.verify(&leaf, signer(1).verifier()).unwrap();
    assert_eq!(checkpoint.size, 9);
    let other = proof.verify(&leaf_hash(b"another"), signer(1).verifier());
    assert!(
        matches!(other, Err(OfflineVerifyError::Leaf(_))),
        "{other:?}"
    );
    let stranger = proof.verify(&leaf, signer(2).verifier());
    assert!(
        matches!(
            stranger,
            Err(OfflineVerifyError::Checkpoint(
                OpenCheckpointError::Signature(_)
            ))
        ),
        "{stranger:?}"
    );
}

#[test]
fn what_is_no_proof_says_where_it_is_not() {
    let text = proof(1, 2).to_string();
    let parse = |text: &str| text.parse::<OfflineProof>().unwrap_err();
    assert_eq!(parse(""), OfflineProofError::InvalidHeader);
    assert_eq!(
        parse("-----BEGIN CERTIFICATE-----\n"),
        OfflineProofError::InvalidHeader
    );
    assert_eq!(
        parse(&text.replace("extra ", "extra *")),
        OfflineProofError::InvalidExtraData
    );
    assert_eq!(
        parse(&text.replace("index 1", "index 01")),
        OfflineProofError::InvalidIndex
    );
    assert_eq!(
        parse(&text.replace("index 1\n", "")),
        OfflineProofError::InvalidIndex
    );
    assert_eq!(
        parse(&text.replace("index 1\n", "index 1\nAAAA\n")),
        OfflineProofError::InvalidHash
    );
    let cut = text.find("\n\n").unwrap();
    assert_eq!(parse(&text[..cut]), OfflineProofError::InvalidHash);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn a_proof_has_one_text_and_no_changed_byte_verifies(
        size in 2_usize..40,
        index in any::<prop::sample::Index>(),
        place in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let proof = proof(index.index(size), size);
        let text = proof.to_string();
        prop_assert_eq!(&text.parse::<OfflineProof>().unwrap(), &proof);
        let mut changed = text.clone().into_bytes();
        let place = place.index(changed.len());
        prop_assume!(changed[place] != byte);
        changed[place] = byte;
        let changed = String::from_utf8_lossy(&changed).into_owned();
        if let Ok(changed) = changed.parse::<OfflineProof>() {
            let leaf = leaf_hash(&changed.extra);
            prop_assert!(changed.verify(&leaf, signer(1).verifier()).is_err());
        }
    }
}
