//! Encodings of a TBSCertificate without its alternative signature.
//!
//! The alternative signature covers the preTBSCertificate of X.509 clause 7.2.2, and issuance commits to the
//! TBSCertificate without that signature. Both are built from the original bytes by dropping whole elements and
//! recomputing lengths. The remaining elements are never decoded and re-encoded.

use der::{Tag, TagNumber};

use super::ALT_SIGNATURE_VALUE;
use crate::svid::x509::structure::{TbsParts, VERSION_3, encode_element, encode_sequence};

/// Returns the preTBSCertificate, which omits extension 74 and the `signature` field that identifies the native
/// algorithm.
///
/// # Errors
/// Only if the lengths overflow.
pub fn pre_tbs_certificate(tbs: &TbsParts<'_>) -> der::Result<Vec<u8>> {
    assemble(tbs, None, &[])
}

/// Returns the TBSCertificate without extension 74. If the extension is not present, the input is returned unchanged.
///
/// # Errors
/// Only if the lengths overflow.
pub fn without_alternative_signature(tbs: &TbsParts<'_>) -> der::Result<Vec<u8>> {
    assemble(tbs, Some(tbs.signature_algorithm), &[])
}

/// Returns the TBSCertificate with `extension` appended.
pub(crate) fn with_extension(tbs: &TbsParts<'_>, extension: &[u8]) -> der::Result<Vec<u8>> {
    assemble(tbs, Some(tbs.signature_algorithm), extension)
}

fn assemble(
    tbs: &TbsParts<'_>,
    signature_algorithm: Option<&[u8]>,
    last_extension: &[u8],
) -> der::Result<Vec<u8>> {
    let mut extensions: Vec<&[u8]> = Vec::new();
    let kept = tbs
        .extensions
        .iter()
        .filter(|extension| extension.oid != ALT_SIGNATURE_VALUE);
    extensions.extend(kept.map(|extension| extension.der));
    if !last_extension.is_empty() {
        extensions.push(last_extension);
    }
    let wrapped = if extensions.is_empty() {
        Vec::new()
    } else {
        encode_element(
            TagNumber(3).context_specific(true),
            &[&encode_element(Tag::Sequence, &extensions)?],
        )?
    };
    let mut fields: Vec<&[u8]> = vec![VERSION_3, tbs.serial];
    fields.extend(signature_algorithm);
    fields.extend([tbs.issuer, tbs.validity, tbs.subject, tbs.spki]);
    fields.extend(&tbs.unique_ids);
    fields.push(&wrapped);
    encode_sequence(&fields)
}
