//! Reads certificate files.

use std::path::Path;

use mintmark_client::context::ClientContext;
use mintmark_client::failure::Failure;
use mintmark_cloud::pkcs7;
use mintmark_identity::pem;
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::text::decode_text;
use mintmark_proto::code;
use rustls_pki_types::CertificateDer;

/// First byte of a DER certificate, which distinguishes it from PEM.
const DER_SEQUENCE: u8 = 0x30;
const BASE64_SEQUENCE: &str = "MI";
const PKCS7_LABELS: [&str; 3] = ["PKCS7", "CMS", "PKCS #7 SIGNED DATA"];

pub fn read_certificates(
    file: &Path,
    context: &ClientContext,
) -> Result<Vec<CertificateDer<'static>>, Failure> {
    parse_certificates(file, context.read(file)?)
}

/// Parses certificates or PKCS#7 chains, in PEM, DER or base64.
pub fn parse_certificates(
    file: &Path,
    bytes: Vec<u8>,
) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let wrong = |why: String| {
        Failure::new(
            code::NO_CERTIFICATE,
            format!("{} contains no valid certificate", file.display()),
        )
        .with_reason(why)
        .with_next_step("provide certificates or a PKCS#7 chain, in PEM or DER")
    };
    let mut certificates = Vec::new();
    for block in decode_blocks(bytes).map_err(|e| wrong(e.to_string()))? {
        // Go by the content, because AD CS labels a PKCS#7 chain as a CERTIFICATE.
        if !pkcs7::is_signed_data(&block) {
            certificates.push(block);
            continue;
        }
        let chain = pkcs7::read_certificates(&block);
        let chain =
            chain.map_err(|_| wrong("its PKCS#7 data is truncated or malformed".to_owned()))?;
        certificates.extend(
            leaf_first(chain)
                .into_iter()
                .map(|der| CertificateDer::from(der.to_vec())),
        );
    }
    if certificates.is_empty() {
        Err(wrong("no certificate found".to_owned()))
    } else {
        Ok(certificates)
    }
}

fn decode_blocks(bytes: Vec<u8>) -> Result<Vec<CertificateDer<'static>>, pem::PemError> {
    // The text before a PEM block can start with the same byte, the digit 0.
    let is_pem = str::from_utf8(&bytes).is_ok_and(|text| text.contains("-----BEGIN "));
    if bytes.first() == Some(&DER_SEQUENCE) && !is_pem {
        return Ok(vec![CertificateDer::from(bytes)]);
    }
    let text = decode_text(&bytes)?;
    // Enrolment protocols such as EST return base64 without the PEM lines.
    if text.trim_start().starts_with(BASE64_SEQUENCE) && !text.contains("BEGIN ") {
        let block = format!("-----BEGIN CERTIFICATE-----{text}-----END CERTIFICATE-----");
        return pem::parse_certificates(block.as_bytes());
    }
    pem::parse_certificates_and(&PKCS7_LABELS, &bytes)
}

/// PKCS#7 certificates are unordered, but commands that examine a chain expect its leaf first.
fn leaf_first(mut chain: Vec<&[u8]>) -> Vec<&[u8]> {
    let is_leaf = |der: &&[u8]| Certificate::parse(der).is_ok_and(|one| !one.content.is_ca());
    if let Some(position) = chain.iter().position(is_leaf) {
        chain.swap(0, position);
    }
    chain
}
