//! Cosignatures, with one that another implementation made.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use aws_lc_rs::signature::{ML_DSA_44, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_tlog::Checkpoint;
use mintmark_tlog::cosignature::{
    CosignatureError, WitnessKey, WitnessResponseError, WitnessSigner,
};
use mintmark_tlog::note::{NoteError, NoteSigner, NoteVerifier, SignedNote};
use proptest::prelude::*;

/// Made with torchwood 0.10.0 by the key whose seed is 32 times the byte 7.
const FOREIGN_VKEY: &str =
    "witness.example/w1+aa4a09d1+BOpKbGPinFIKvvVQexMuxfmVR3auvr57kkIe6mkURtIs";
const FOREIGN_NOTE: &str = "example.com/behind-the-sofa\n20852163\n\
    CsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=\n\n\
    \u{2014} witness.example/w1 qkoJ0QAAAABrKcZYirDw4xXd2mtamZWAviZd+S7MnqX4tGsCV45l2kRouAAonzls2E6RV/KZ7aD68YoAonZPdNLdpqas7O+CP9kNAA==\n";
const FOREIGN_TIME: u64 = 0x6b29_c658;

fn witness(name: &str, seed: u8) -> WitnessSigner {
    WitnessSigner::from_seed(name, &[seed; 32]).unwrap()
}

fn signed_checkpoint(size: u64) -> SignedNote {
    let log = NoteSigner::from_seed("example.org/audit/1", &[1; 32]).unwrap();
    let checkpoint = Checkpoint {
        origin: log.verifier().name().to_owned(),
        size,
        root: [7; 32],
    };
    log.sign(&checkpoint.to_text()).unwrap()
}

#[test]
fn a_foreign_cosignature_verifies_and_ours_has_the_same_bytes() {
    let key = WitnessKey::parse(FOREIGN_VKEY).unwrap();
    let note = SignedNote::parse(FOREIGN_NOTE).unwrap();
    assert_eq!(key.cosigned_at(&note), Ok(FOREIGN_TIME));
    let ours = witness("witness.example/w1", 7);
    assert_eq!(ours.key().to_string(), FOREIGN_VKEY);
    let (line, cosigned) = ours.cosign(&note, FOREIGN_TIME).unwrap();
    assert_eq!(cosigned, note);
    assert_eq!(note.signatures(), [line]);
}

fn post_quantum(name: &str, seed: u8) -> WitnessSigner {
    WitnessSigner::ml_dsa_from_seed(name, &[seed; 32]).unwrap()
}

/// The message as its specification has it, put together by hand.
#[test]
fn a_cosignature_with_ml_dsa_is_over_names_time_size_and_root() {
    let witness = post_quantum("w.example/1", 1);
    let log = NoteSigner::from_seed("log", &[1; 32]).unwrap();
    let root = STANDARD.encode([7; 32]);
    let note = log.sign(&format!("log\n5\n{root}\nmore\n")).unwrap();
    let (line, cosigned) = witness.cosign(&note, 258).unwrap();
    assert_eq!(witness.key().cosigned_at(&cosigned), Ok(258));
    let (time, signature) = line.signature.split_at(8);
    let message = [
        &b"subtree/v1\n\0\x0bw.example/1"[..],
        time,
        b"\x03log\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x05",
        &[7; 32],
    ];
    let key = UnparsedPublicKey::new(&ML_DSA_44, witness.key().public_key());
    assert_eq!(
        (time, signature.len()),
        (&[0, 0, 0, 0, 0, 0, 1, 2][..], 2_420)
    );
    assert!(key.verify(&message.concat(), signature).is_ok());
    let text = witness.key().to_string();
    assert_eq!(WitnessKey::parse(&text).as_ref(), Ok(witness.key()));
    // Its length has to fit into one byte.
    let long = post_quantum(&"x".repeat(256), 1);
    assert!(long.cosign(&note, 1).is_err());
}

/// Who knows one of the keys takes no notice of the other.
#[test]
fn a_witness_cosigns_with_both_keys_at_once() {
    let (old, new) = (witness("one", 1), post_quantum("one", 1));
    let note = signed_checkpoint(5);
    let lines = [&old, &new].map(|signer| signer.cosign(&note, 9).unwrap().0);
    let answer = format!("{}\n{}\n", lines[0], lines[1]);
    for signer in [&old, &new] {
        let mut cosigned = note.clone();
        assert_eq!(
            signer
                .key()
                .add_cosignature_from_response(&mut cosigned, &answer),
            Ok(9)
        );
        assert_eq!(cosigned.signatures().len(), 2);
    }
}

#[test]
fn keys_of_logs_and_of_witnesses_are_not_mistaken_for_each_other() {
    let log = NoteSigner::from_seed("name", &[7; 32]).unwrap();
    let witness = witness("name", 7);
    assert_eq!(log.verifier().public_key(), witness.key().public_key());
    assert_eq!(
        WitnessKey::parse(&log.verifier().to_string()),
        Err(NoteError::WrongAlgorithm)
    );
    assert_eq!(
        NoteVerifier::parse(&witness.key().to_string()),
        Err(NoteError::WrongAlgorithm)
    );
    let checkpoint = signed_checkpoint(5);
    let (_, note) = witness.cosign(&checkpoint, 1).unwrap();
    assert!(note.verify(log.verifier()).is_err());
}

#[test]
fn an_answer_replaces_the_earlier_cosignature_and_nothing_else() {
    let (one, two) = (witness("one", 1), witness("two", 2));
    let mut note = signed_checkpoint(5);
    for (witness, time) in [(&one, 10), (&two, 11), (&one, 12)] {
        let answer = format!("{}\n", witness.cosign(&note, time).unwrap().0);
        assert_eq!(
            witness
                .key()
                .add_cosignature_from_response(&mut note, &answer),
            Ok(time)
        );
    }
    assert_eq!(note.signatures().len(), 3);
    assert_eq!(one.key().cosigned_at(&note), Ok(12));
    assert_eq!(two.key().cosigned_at(&note), Ok(11));
}

#[test]
fn an_answer_without_a_right_cosignature_changes_nothing() {
    let (one, two) = (witness("one", 1), witness("two", 2));
    let note = signed_checkpoint(5);
    let line = |witness: &WitnessSigner, note: &SignedNote| {
        format!("{}\n", witness.cosign(note, 9).unwrap().0)
    };
    let missing = WitnessResponseError::Cosignature(CosignatureError::Missing);
    let wrong = WitnessResponseError::Cosignature(CosignatureError::InvalidSignature);
    for (answer, expected) in [
        (line(&two, &note), missing),
        (line(&witness("one", 3), &note), missing),
        (line(&one, &signed_checkpoint(6)), wrong),
        (
            String::new(),
            WitnessResponseError::Malformed(NoteError::MalformedSignatureLine),
        ),
        (
            "<html>\n".into(),
            WitnessResponseError::Malformed(NoteError::MalformedSignatureLine),
        ),
    ] {
        let mut changed = note.clone();
        let added = one
            .key()
            .add_cosignature_from_response(&mut changed, &answer);
        assert_eq!(added, Err(expected), "{answer:?}");
        assert_eq!(changed, note);
    }
}

#[test]
fn a_private_key_is_a_text_that_shows_damage() {
    let text = WitnessSigner::encode_secret_key("one", &[1; 32]).unwrap();
    let [read, post_quantum] = WitnessSigner::parse_secret_key(&text).unwrap();
    assert_eq!(read.key(), witness("one", 1).key());
    assert_eq!(post_quantum.key(), self::post_quantum("one", 1).key());
    assert!(WitnessSigner::encode_secret_key("two words", &[1; 32]).is_err());
    for damaged in [
        text.replace("one", "two"),
        text.replace("AQEB", "AQEC"),
        text.replace("PRIVATE", "SECRET"),
        text[..text.len() - 4].to_owned(),
        String::new(),
    ] {
        assert!(
            WitnessSigner::parse_secret_key(&damaged).is_err(),
            "{damaged}"
        );
    }
}

#[test]
fn only_checkpoints_are_cosigned() {
    let log = NoteSigner::from_seed("log", &[1; 32]).unwrap();
    let note = log.sign("I owe the bearer a coffee.\n").unwrap();
    assert!(witness("one", 1).cosign(&note, 1).is_err());
}

proptest! {
    #[test]
    fn no_changed_bit_passes(place in 0_usize..72, bit in 0_u8..8, time in 0_u64..1 << 40) {
        let witness = witness("one", 1);
        let note = signed_checkpoint(5);
        let (mut line, _) = witness.cosign(&note, time).unwrap();
        line.signature[place] ^= 1 << bit;
        let text = format!("{note}{line}\n");
        let changed = SignedNote::parse(&text).unwrap();
        prop_assert_eq!(witness.key().cosigned_at(&changed), Err(CosignatureError::InvalidSignature));
    }
}
