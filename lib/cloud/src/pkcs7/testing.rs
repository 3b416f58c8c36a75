//! Fixed RSA keys, and signed messages in the encodings that AWS and Azure use.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    reason = "tests"
)]

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use der::Encode as _;
use der::asn1::ObjectIdentifier;

use super::{
    CHUNKED_OCTET_STRING, CONTENT_TYPE, CONTEXT_0, DATA, INDEFINITE_LENGTH, INTEGER,
    MESSAGE_DIGEST, OCTET_STRING, SEQUENCE, SET, SIGNED_DATA,
};

const VERSION: &[u8] = &[INTEGER, 1, 1];

/// Returns test key 0 or 1 in PKCS#8.
#[must_use]
pub fn rsa_key_pem(index: usize) -> &'static str {
    [
        include_str!("test-key-0.pem"),
        include_str!("test-key-1.pem"),
    ][index]
}

/// Returns test key 0 or 1.
#[must_use]
pub fn rsa_key(index: usize) -> RsaKeyPair {
    let key = rcgen::KeyPair::from_pem(rsa_key_pem(index)).unwrap();
    RsaKeyPair::from_pkcs8(key.serialized_der()).unwrap()
}

/// Returns a self-signed certificate for a test key, in DER.
#[must_use]
pub fn self_signed(index: usize) -> Vec<u8> {
    let key = rcgen::KeyPair::from_pem(rsa_key_pem(index)).unwrap();
    let certificate = rcgen::CertificateParams::default().self_signed(&key);
    certificate.unwrap().der().to_vec()
}

/// Signs with RSA PKCS#1 v1.5 and SHA-256.
#[must_use]
pub fn rsa_sign(index: usize, message: &[u8]) -> Vec<u8> {
    let key = rsa_key(index);
    let mut signature = vec![0; key.public_modulus_len()];
    let random = SystemRandom::new();
    key.sign(&RSA_PKCS1_SHA256, &random, message, &mut signature)
        .unwrap();
    signature
}

/// Signs with indefinite lengths, chunked content and signed attributes, and embeds no certificate.
#[must_use]
pub fn sign_like_aws(index: usize, content: &[u8]) -> Vec<u8> {
    let attribute =
        |name, value: &[u8]| definite(SEQUENCE, &[&oid(name), &definite(SET, &[value])]);
    let hash = definite(OCTET_STRING, &[digest(&SHA256, content).as_ref()]);
    let attributes = [
        attribute(CONTENT_TYPE, &oid(DATA)),
        attribute(MESSAGE_DIGEST, &hash),
    ]
    .concat();
    let signature = rsa_sign(index, &definite(SET, &[&attributes]));
    let sha256 = algorithm("2.16.840.1.101.3.4.2.1");
    let signers = signers(&sha256, &definite(CONTEXT_0, &[&attributes]), &signature);
    let chunks = content.chunks(128);
    let chunks: Vec<u8> = chunks
        .flat_map(|chunk| definite(OCTET_STRING, &[chunk]))
        .collect();
    let content = indefinite(CONTEXT_0, &[&indefinite(CHUNKED_OCTET_STRING, &[&chunks])]);
    let content = indefinite(SEQUENCE, &[&oid(DATA), &content]);
    let algorithms = definite(SET, &[&sha256]);
    let signed = indefinite(SEQUENCE, &[VERSION, &algorithms, &content, &signers]);
    let signed = indefinite(CONTEXT_0, &[&signed]);
    indefinite(SEQUENCE, &[&oid(SIGNED_DATA), &signed])
}

/// Signs in DER without signed attributes, with a signature algorithm in place of the digest algorithm.
#[must_use]
pub fn sign_like_azure(index: usize, certificates: &[&[u8]], content: &[u8]) -> Vec<u8> {
    let sha256_with_rsa = algorithm("1.2.840.113549.1.1.11");
    let signers = signers(&sha256_with_rsa, &[], &rsa_sign(index, content));
    let content = definite(CONTEXT_0, &[&definite(OCTET_STRING, &[content])]);
    let content = definite(SEQUENCE, &[&oid(DATA), &content]);
    let algorithms = definite(SET, &[&sha256_with_rsa]);
    let certificates = definite(CONTEXT_0, certificates);
    let fields = [VERSION, &algorithms, &content, &certificates, &signers];
    let signed = definite(CONTEXT_0, &[&definite(SEQUENCE, &fields)]);
    definite(SEQUENCE, &[&oid(SIGNED_DATA), &signed])
}

fn signers(digest: &[u8], attributes: &[u8], signature: &[u8]) -> Vec<u8> {
    let issuer_and_serial = definite(SEQUENCE, &[&[SEQUENCE, 0], &[INTEGER, 1, 1]]);
    let rsa = algorithm("1.2.840.113549.1.1.1");
    let signature = definite(OCTET_STRING, &[signature]);
    let fields = [
        VERSION,
        &issuer_and_serial,
        digest,
        attributes,
        &rsa,
        &signature,
    ];
    definite(SET, &[&definite(SEQUENCE, &fields)])
}

fn algorithm(name: &str) -> Vec<u8> {
    let name = oid(ObjectIdentifier::new_unwrap(name));
    definite(SEQUENCE, &[&name, &[5, 0]])
}

fn oid(name: ObjectIdentifier) -> Vec<u8> {
    name.to_der().unwrap()
}

/// Encodes a DER element.
pub(crate) fn definite(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let value = parts.concat();
    let length = der::Length::try_from(value.len()).unwrap();
    [vec![tag], length.to_der().unwrap(), value].concat()
}

fn indefinite(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    [vec![tag, INDEFINITE_LENGTH], parts.concat(), vec![0, 0]].concat()
}
