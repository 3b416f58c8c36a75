//! Reads certificate files.

use std::path::Path;

use mintmark_client::context::ClientContext;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::pem;
use rustls_pki_types::CertificateDer;

/// First byte of a DER certificate, which distinguishes it from PEM.
const DER_SEQUENCE: u8 = 0x30;

pub fn read_certificates(
    file: &Path,
    context: &ClientContext,
) -> Result<Vec<CertificateDer<'static>>, Failure> {
    parse_certificates(file, context.read(file)?)
}

/// Parses PEM certificates or a single DER certificate.
pub fn parse_certificates(
    file: &Path,
    bytes: Vec<u8>,
) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let wrong = |why: String| {
        Failure::new(
            "MM-3420",
            Exit::Usage,
            format!("{} contains no valid certificate", file.display()),
        )
        .with_reason(why)
        .with_next_step("provide a PEM file, or a single DER certificate")
    };
    if bytes.first() == Some(&DER_SEQUENCE) {
        return Ok(vec![CertificateDer::from(bytes)]);
    }
    let certificates = pem::parse_certificates(&bytes).map_err(|e| wrong(e.to_string()))?;
    if certificates.is_empty() {
        Err(wrong("no certificate found".to_owned()))
    } else {
        Ok(certificates)
    }
}
