//! `x509 verify`, and the verification shared with `x509 fetch`.

use std::path::Path;

use mintmark_cli_common::certificates::read_certificates;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::bundle::{Bundle, BundleCertificate, BundleSet};
use mintmark_identity::svid::x509::verify::{
    Usage, VerifiedX509Svid, X509SvidError, verify_x509_svid,
};
use mintmark_identity::trust_domain::TrustDomain;
use rustls_pki_types::CertificateDer;
use serde::Serialize;

use super::inspect;

/// The output form of a verified SVID.
#[derive(Debug, Serialize)]
pub struct VerifiedSvidDocument {
    /// Always true, since a verification failure is an error.
    pub verified: bool,
    pub spiffe_id: String,
    /// Serial number in hexadecimal.
    pub serial: String,
    /// Start of the validity period, in RFC 3339 format.
    pub not_before: String,
    /// End of the validity period, in RFC 3339 format.
    pub not_after: String,
    /// ID of the signing authority.
    pub authority_id: String,
    /// The signatures that were verified.
    pub signatures: Vec<&'static str>,
    /// The entry's hint.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hint: String,
}

impl VerifiedSvidDocument {
    pub fn new(svid: &VerifiedX509Svid, hint: &str) -> Self {
        let mut signatures = vec!["native"];
        if svid.hybrid {
            signatures.push("ML-DSA-65");
        }
        Self {
            verified: true,
            spiffe_id: svid.spiffe_id.to_string(),
            serial: svid.serial.clone(),
            not_before: svid.validity.not_before.to_string(),
            not_after: svid.validity.not_after.to_string(),
            authority_id: svid.authority_id.clone(),
            signatures,
            hint: hint.to_owned(),
        }
    }

    /// Returns the labelled fields for human-readable output.
    pub fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("spiffe id", self.spiffe_id.clone()),
            ("serial", self.serial.clone()),
            (
                "valid",
                format!("{} to {}", self.not_before, self.not_after),
            ),
            ("authority", self.authority_id.clone()),
            (
                "verified",
                match self.signatures.len() {
                    1 => "chain, SPIFFE rules, signature".to_owned(),
                    _ => "chain, SPIFFE rules, signature, post-quantum signature".to_owned(),
                },
            ),
        ];
        if !self.hint.is_empty() {
            fields.push(("hint", self.hint.clone()));
        }
        fields
    }
}

pub fn run(
    file: &Path,
    bundle: &Path,
    require_hybrid: bool,
    context: &Context,
) -> Result<(), Failure> {
    let chain = read_certificates(file, context)?;
    let anchors = read_certificates(bundle, context)?;
    let trust_domain = inspect::trust_domain_of_chain(&chain)?;
    let bundles = single_bundle_set(&trust_domain, &anchors)?;
    let svid = verify_x509_svid(&chain, &bundles, context.now(), Usage::Either)
        .map_err(|e| verification_failure(&e))?;
    if require_hybrid && !svid.hybrid {
        return Err(Failure::new(
            "MM-3422",
            Exit::Unhealthy,
            "the SVID has no post-quantum signature",
        )
        .with_reason("its authority is not hybrid"));
    }
    let document = VerifiedSvidDocument::new(&svid, "");
    context.output.print_item(&document, &document.fields())
}

/// Builds a bundle set that contains a single trust domain.
pub fn single_bundle_set(
    trust_domain: &TrustDomain,
    anchors: &[CertificateDer<'_>],
) -> Result<BundleSet, Failure> {
    let mut bundle = Bundle::empty(trust_domain.clone());
    for anchor in anchors {
        let anchor = BundleCertificate::parse(anchor.as_ref()).map_err(|e| {
            Failure::new(
                "MM-3423",
                Exit::Unhealthy,
                "the bundle holds a certificate that is not an authority",
            )
            .with_cause(&e)
        })?;
        bundle.x509.push(anchor);
    }
    let mut bundles = BundleSet::default();
    bundles.insert(bundle);
    Ok(bundles)
}

pub fn verification_failure(error: &X509SvidError) -> Failure {
    Failure::new("MM-3421", Exit::Unhealthy, "the SVID does not verify").with_cause(error)
}
