//! Recognizes audit events that a newer release wrote.
//!
//! Such an event has a higher version, or is the canonical encoding of the known fields with unknown fields in between.
//! This only tells it from a malformed event: like any other event, it is authenticated by the hash of all its bytes.

use mintmark_proto::mintmark::audit::v1::Leaf;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The highest version of an event that this release understands.
pub(crate) const KNOWN_VERSION: u32 = 1;

/// Decodes the known fields of a newer leaf, and keeps its bytes in `newer_encoding`.
pub(crate) fn decode_newer_leaf(bytes: &[u8]) -> Option<Leaf> {
    let leaf = Leaf::decode(bytes).ok()?;
    // No hash covers the bytes of an erased leaf's placeholder, so it must have no other fields.
    let is_hashed = leaf.version > 0 && leaf.erased_sha256.is_empty();
    let is_newer = is_hashed
        && leaf.newer_encoding.is_empty()
        && (leaf.version > KNOWN_VERSION || only_adds_fields(bytes, &leaf.encode_to_vec()));
    is_newer.then(|| Leaf {
        newer_encoding: bytes.to_vec(),
        ..leaf
    })
}

/// Returns true if `message` is `known` plus fields with other numbers, at any depth.
fn only_adds_fields(message: &[u8], known: &[u8]) -> bool {
    let (Some(mut fields), Some(known)) = (split_fields(message), split_fields(known)) else {
        return false;
    };
    fields.retain(|(number, _)| known.iter().any(|(other, _)| other == number));
    fields.len() == known.len()
        && fields.iter().zip(&known).all(|(field, known)| {
            field == known || field.0 == known.0 && only_adds_fields(field.1, known.1)
        })
}

/// Returns the number and value of each field, or `None` if `rest` is not a message.
fn split_fields(mut rest: &[u8]) -> Option<Vec<(u32, &[u8])>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let mut value = rest;
        skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
        if wire_type == WireType::LengthDelimited {
            decode_varint(&mut value).ok()?;
        }
        fields.push((number, value.get(..value.len().checked_sub(rest.len())?)?));
    }
    Some(fields)
}
