//! Tests which checkpoints a witness accepts and rejects.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use mintmark_tlog::Checkpoint;
use mintmark_tlog::note::{NoteSigner, NoteVerifier, SignedNote};
use mintmark_tlog::proof::ProofVerifyError;
use mintmark_tlog::tree::empty_root;
use mintmark_tlog::witness::{
    AddCheckpoint, AddCheckpointError, CosignRefusal, PROOF_HASHES_MAX, parse_size_response,
};
use proptest::prelude::*;

use crate::naive;

fn log(name: &str, seed: u8) -> NoteSigner {
    NoteSigner::from_seed(name, &[seed; 32]).unwrap()
}

fn known() -> [NoteVerifier; 2] {
    [log("log", 1), log("other", 2)].map(|log| log.verifier().clone())
}

/// Leaves of a log that has this byte as its third one.
fn leaves(size: u64, third: u8) -> Vec<Vec<u8>> {
    let leaf = |index: u64| match index {
        2 => vec![third],
        index => index.to_be_bytes().to_vec(),
    };
    (0..size).map(leaf).collect()
}

fn checkpoint(size: u64, third: u8) -> Checkpoint {
    Checkpoint {
        origin: "log".into(),
        size,
        root: naive::root(&leaves(size, third)),
    }
}

fn signed(checkpoint: &Checkpoint, signer: &NoteSigner) -> SignedNote {
    signer.sign(&checkpoint.to_text()).unwrap()
}

/// The request of an honest log that has grown from `old` to `new`.
fn growth(old: u64, new: u64, third: u8) -> AddCheckpoint {
    AddCheckpoint {
        old_size: old,
        proof: naive::consistency(old as usize, &leaves(new, third)),
        note: signed(&checkpoint(new, third), &log("log", 1)),
    }
}

proptest! {
    #[test]
    fn an_honest_log_is_always_accepted_and_a_fork_never(old in 0_u64..70, more in 0_u64..70) {
        let (old, new) = (old, old + more);
        let last = checkpoint(old, 0);
        let last = (old > 0).then_some(&last);
        let request = growth(old, new, 0);
        prop_assert_eq!(&request.to_string().parse::<AddCheckpoint>().unwrap(), &request);
        prop_assert_eq!(request.check(&known(), last), Ok(checkpoint(new, 0)));
        if old > 2 {
            let refused = growth(old, new, 1).check(&known(), last).unwrap_err();
            prop_assert_eq!(refused.status(), 422);
        }
    }
}

#[test]
fn refusals_come_in_the_order_of_the_specification() {
    let last = checkpoint(5, 0);
    let good = growth(5, 9, 0);
    let check = |request: &AddCheckpoint| request.check(&known(), Some(&last));
    assert!(check(&good).is_ok());
    let with_note = |note| AddCheckpoint {
        note,
        ..good.clone()
    };
    let stranger = Checkpoint {
        origin: "stranger".into(),
        ..checkpoint(9, 0)
    };
    let cases = [
        (
            with_note(signed(&stranger, &log("stranger", 1))),
            CosignRefusal::UnknownLog,
            404,
        ),
        (
            with_note(signed(&checkpoint(9, 0), &log("log", 3))),
            CosignRefusal::NotSigned,
            403,
        ),
        (
            // Known, but another log's key.
            with_note(signed(&checkpoint(9, 0), &log("other", 2))),
            CosignRefusal::NotSigned,
            403,
        ),
        (
            with_note(log("log", 1).sign("log\nmany\n").unwrap()),
            CosignRefusal::Malformed,
            400,
        ),
        (
            AddCheckpoint {
                old_size: 10,
                ..good.clone()
            },
            CosignRefusal::Malformed,
            400,
        ),
        (
            growth(4, 9, 0),
            CosignRefusal::OldSizeMismatch { size: 5 },
            409,
        ),
        (
            growth(0, 9, 0),
            CosignRefusal::OldSizeMismatch { size: 5 },
            409,
        ),
        (growth(5, 5, 1), CosignRefusal::Fork, 422),
        (
            AddCheckpoint {
                proof: Vec::new(),
                ..good.clone()
            },
            CosignRefusal::NotProved(ProofVerifyError::WrongProofLength),
            422,
        ),
        (
            growth(5, 9, 1),
            CosignRefusal::NotProved(ProofVerifyError::WrongRoot),
            422,
        ),
    ];
    for (request, refusal, status) in cases {
        assert_eq!(check(&request), Err(refusal), "{request}");
        assert_eq!(refusal.status(), status);
    }
}

#[test]
fn the_first_checkpoint_is_taken_as_it_is_but_without_a_proof() {
    let first = growth(0, 9, 0);
    assert_eq!(first.check(&known(), None), Ok(checkpoint(9, 0)));
    let with_proof = AddCheckpoint {
        proof: vec![[0; 32]],
        ..first
    };
    let refused = with_proof.check(&known(), None).unwrap_err();
    assert_eq!(
        refused,
        CosignRefusal::NotProved(ProofVerifyError::WrongProofLength)
    );
    let empty = Checkpoint {
        root: empty_root(),
        ..checkpoint(0, 0)
    };
    assert_eq!(growth(0, 0, 0).check(&known(), None), Ok(empty));
}

#[test]
fn a_log_may_have_two_keys_but_no_wrong_signature() {
    let (old, new) = (log("log", 1), log("log", 4));
    let keys = [old.verifier().clone(), new.verifier().clone()];
    let mut request = growth(0, 9, 0);
    request.note = signed(&checkpoint(9, 0), &new);
    assert!(request.check(&keys, None).is_ok());
    let wrong = signed(&checkpoint(8, 0), &old).signatures()[0].clone();
    request.note = SignedNote::parse(&format!("{}{wrong}\n", request.note)).unwrap();
    assert_eq!(request.check(&keys, None), Err(CosignRefusal::NotSigned));
}

#[test]
fn malformed_requests_are_refused() {
    let note = growth(0, 3, 0).note.to_string();
    let hash = format!("{}\n", "A".repeat(43) + "=");
    let many = hash.repeat(PROOF_HASHES_MAX + 1);
    let cases = [
        (String::new(), AddCheckpointError::InvalidOldSize),
        (
            format!("old 01\n\n{note}"),
            AddCheckpointError::InvalidOldSize,
        ),
        (
            format!("old -1\n\n{note}"),
            AddCheckpointError::InvalidOldSize,
        ),
        (
            format!("old  1\n\n{note}"),
            AddCheckpointError::InvalidOldSize,
        ),
        (
            format!("new 1\n\n{note}"),
            AddCheckpointError::InvalidOldSize,
        ),
        (format!("old 1\n{note}"), AddCheckpointError::MalformedProof),
        (
            format!("old 1\nAAAA\n\n{note}"),
            AddCheckpointError::MalformedProof,
        ),
        (
            format!("old 1\n{many}\n{note}"),
            AddCheckpointError::MalformedProof,
        ),
        ("old 1\n".into(), AddCheckpointError::MalformedProof),
        ("x".repeat(1 << 20), AddCheckpointError::TooLong),
    ];
    for (text, expected) in cases {
        assert_eq!(text.parse::<AddCheckpoint>(), Err(expected), "{text}");
    }
    let no_note = "old 1\n\nno note\n".parse::<AddCheckpoint>();
    assert!(matches!(no_note, Err(AddCheckpointError::Note(_))));
}

#[test]
fn the_size_in_an_answer_is_a_plain_number_and_a_newline() {
    assert_eq!(parse_size_response("50\n"), Some(50));
    for wrong in ["", "50", "050\n", "50\n\n", " 50\n", "-1\n", "x\n"] {
        assert_eq!(parse_size_response(wrong), None, "{wrong:?}");
    }
}
