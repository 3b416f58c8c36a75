//! Properties of the parsers of transparency log data.
//!
//! Each function is one fuzz target. It is deterministic and panics if its property does not hold.
//! `lib/tlog/tests/tlog/fuzz_seeds.rs` runs the functions on the stored seeds.

use mintmark_tlog::cosignature::WitnessKey;
use mintmark_tlog::note::{NoteVerifier, SignedNote};
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::tile::{TileId, decode_bundle, encode_bundle};
use mintmark_tlog::witness::{AddCheckpoint, CosignRefusal};
use mintmark_tlog::witness_policy::WitnessPolicy;
use mintmark_tlog::{Checkpoint, Frontier, leaf_hash};

/// A text that parses as a note, a checkpoint, a proof, a request to a witness or a verifier key prints as itself; nobody
/// but the holder of a key has signed anything; a policy is satisfied by all of its witnesses, and by none only if it
/// needs none.
pub fn signed_note(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let stranger = NoteVerifier::new("stranger", [1; 32]);
    if let (Ok(note), Ok(stranger)) = (SignedNote::parse(text), stranger) {
        assert_eq!(note.to_string(), text);
        assert!(note.verify(&stranger).is_err());
        assert!(!note.signatures().is_empty());
    }
    if let Ok(checkpoint) = Checkpoint::parse(text) {
        let own = checkpoint.to_text();
        assert!(
            text.starts_with(&own),
            "extension lines are all that may follow"
        );
        assert_eq!(Checkpoint::parse(&own), Ok(checkpoint));
    }
    if let Ok(verifier) = NoteVerifier::parse(text) {
        assert_eq!(verifier.to_string(), text);
    }
    if let Ok(witness) = WitnessKey::parse(text) {
        assert_eq!(witness.to_string(), text);
    }
    if let Ok(request) = text.parse::<AddCheckpoint>() {
        assert_eq!(request.to_string(), text);
        assert_eq!(request.check(&[], None), Err(CosignRefusal::UnknownLog));
    }
    if let Ok(policy) = WitnessPolicy::parse(data) {
        let nobody = vec![false; policy.witnesses().len()];
        assert_eq!(policy.meets_quorum(&nobody), !policy.needs_witnesses());
        assert!(policy.meets_quorum(&vec![true; nobody.len()]));
    }
    if let Ok(tile) = text.parse::<TileId>() {
        assert_eq!(tile.to_string(), text);
    }
    if let Ok(proof) = text.parse::<OfflineProof>() {
        assert_eq!(proof.to_string(), text);
    }
}

/// Bytes that decode as a frontier or an entry bundle encode to themselves, and a frontier goes on.
pub fn tree_bytes(data: &[u8]) {
    if let Ok(mut frontier) = Frontier::decode(data) {
        assert_eq!(frontier.encode(), data);
        let size = frontier.size();
        let completed = frontier.push(leaf_hash(data));
        assert_eq!(completed.is_empty(), size == u64::MAX);
        assert_eq!(
            frontier.nodes().len(),
            frontier.size().count_ones() as usize
        );
    }
    if let Ok(entries) = decode_bundle(data) {
        assert_eq!(encode_bundle(&entries).as_deref(), Ok(data));
    }
}
