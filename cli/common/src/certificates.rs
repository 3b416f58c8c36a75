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
            format!("{} holds no certificate that can be read", file.display()),
        )
        .with_reason(why)
        .with_next_step("give a PEM file, or one certificate in DER")
    };
    if bytes.first() == Some(&DER_SEQUENCE) {
        return Ok(vec![CertificateDer::from(bytes)]);
    }
    let certificates = pem::parse_certificates(&bytes).map_err(|e| wrong(e.to_string()))?;
    if certificates.is_empty() {
        Err(wrong("there is none".to_owned()))
    } else {
        Ok(certificates)
    }
}
