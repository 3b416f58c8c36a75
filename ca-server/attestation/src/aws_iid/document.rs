//! Verifies an instance identity document against the certificate of its region.
//!
//! Only the content embedded in the RSA-2048 PKCS#7 signature is used. Agents also send the plaintext document and an
//! RSA-1024 signature, but both are ignored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_cloud::aws::{Region, is_account_id, is_instance_id};
use mintmark_cloud::pkcs7::SignedData;
use mintmark_identity::pem::parse_certificates;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::{error_text, request_log};
use rustls_pki_types::CertificateDer;
use serde::Deserialize;

use crate::AttestationError::{self, Malformed, Refused, VerifierUnavailable};

const CERTIFICATES: &str = include_str!("certificates.pem");
/// A typical payload is about 2,500 bytes.
const PAYLOAD_MAX: usize = 32 * 1024;

/// An agent's payload, not yet verified.
#[derive(Debug)]
pub struct SignedDocument {
    pkcs7: Vec<u8>,
    region: Region,
    /// Whether the agent offers to sign a challenge.
    pub(super) accepts_challenge: bool,
}

/// The fields of a document that we use.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Document {
    pub account_id: String,
    pub instance_id: String,
    pub image_id: String,
    pub availability_zone: String,
    region: String,
}

impl SignedDocument {
    /// Parses SPIRE's payload, including the extra field that the Mintmark agent adds.
    ///
    /// # Errors
    /// Fails if the payload is malformed.
    pub fn parse(payload: &[u8]) -> Result<Self, AttestationError> {
        #[derive(Deserialize)]
        struct Payload {
            rsa2048: String,
            #[serde(default)]
            accepts_challenge: bool,
        }
        if payload.len() > PAYLOAD_MAX {
            return Err(Malformed("it is larger than 32 KiB"));
        }
        let mut payload: Payload = serde_json::from_slice(payload)
            .map_err(|_| Malformed("it is not JSON with an `rsa2048` signature"))?;
        payload.rsa2048.retain(|one| !one.is_ascii_whitespace());
        let pkcs7 = STANDARD.decode(&payload.rsa2048);
        let pkcs7 = pkcs7.map_err(|_| Malformed("`rsa2048` is not base64"))?;
        let region =
            Region::parse(&parse_document(signed_data(&pkcs7)?.unverified_content())?.region);
        Ok(Self {
            region: region.ok_or(Malformed("the document names no region"))?,
            pkcs7,
            accepts_challenge: payload.accepts_challenge,
        })
    }

    /// Verifies the signature with the built-in certificate of the region, or with one in `files`.
    pub(super) fn verify(
        &self,
        files: &BTreeMap<String, PathBuf>,
        disk: &dyn Disk,
    ) -> Result<(Document, &Region), AttestationError> {
        let (signed, region) = (signed_data(&self.pkcs7)?, &self.region);
        let verify = |certificates: Vec<CertificateDer<'_>>| {
            certificates.iter().find_map(|one| signed.verify(one).ok())
        };
        let mut content = verify(built_in_certificates(region.as_str()));
        if let (None, Some(file)) = (content, files.get(region.as_str())) {
            content = verify(read_certificates(file, disk).map_err(|error| {
                if request_log::may_log_server_state(&error) {
                    tracing::warn!(error, "cannot verify an AWS node");
                }
                VerifierUnavailable(format!(
                    "this server cannot read its certificate for {region}: run `mintmark doctor` on the server"
                ))
            })?);
        }
        let content = content.ok_or_else(|| {
            Refused(format!(
                "no known certificate of {region} signed the instance identity document: if AWS has \
                 published a new one, add it to attestation.aws_iid.certificates on every server"
            ))
        })?;
        Ok((parse_document(content)?, region))
    }
}

/// Reads one of the files in `certificates`.
///
/// # Errors
/// Returns an error message that includes the file name.
pub fn read_certificates(
    file: &Path,
    disk: &dyn Disk,
) -> Result<Vec<CertificateDer<'static>>, String> {
    let unusable = |error: &dyn std::error::Error| {
        let error = error_text::describe_with_causes(error);
        format!("cannot use {}: {error}", file.display())
    };
    let text = disk
        .read_credential(file)
        .map_err(|error| unusable(&error))?;
    let certificates = parse_certificates(&text).map_err(|error| unusable(&error))?;
    if certificates.is_empty() {
        return Err(format!("{} contains no PEM certificate", file.display()));
    }
    Ok(certificates)
}

fn built_in_certificates(region: &str) -> Vec<CertificateDer<'static>> {
    let mut sections = CERTIFICATES
        .split("\n# ")
        .filter_map(|one| one.split_once('\n'));
    let pem = sections.find(|(name, _)| *name == region);
    let certificates = pem.and_then(|(_, pem)| parse_certificates(pem.as_bytes()).ok());
    certificates.unwrap_or_default()
}

fn signed_data(pkcs7: &[u8]) -> Result<SignedData<'_>, AttestationError> {
    SignedData::parse(pkcs7).map_err(|_| Malformed("`rsa2048` is not a PKCS#7 signature with RSA"))
}

fn parse_document(content: &[u8]) -> Result<Document, AttestationError> {
    let document = serde_json::from_slice(content).ok();
    let is_valid =
        |one: &Document| is_account_id(&one.account_id) && is_instance_id(&one.instance_id);
    let document = document.filter(is_valid);
    document.ok_or(Malformed(
        "the signed content is not an instance identity document",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_built_in_region_has_a_certificate() {
        let regions: Vec<_> = CERTIFICATES
            .lines()
            .filter_map(|line| line.strip_prefix("# "))
            .collect();
        assert_eq!(regions.len(), CERTIFICATES.matches("-----BEGIN").count());
        for region in regions {
            assert!(Region::parse(region).is_some(), "{region}");
            assert_eq!(built_in_certificates(region).len(), 1, "{region}");
        }
    }
}
