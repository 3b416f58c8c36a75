//! `x509 verify`, and the verification shared with `x509 fetch`.

use std::path::Path;

use mintmark_cli_common::certificates::read_certificates;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_identity::bundle::{Bundle, BundleSet};
use mintmark_identity::svid::x509::verify::{
    Usage, VerifiedX509Svid, X509SvidError, verify_x509_svid,
};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use rustls_pki_types::CertificateDer;

use super::inspect;

pub fn describe_verified(svid: &VerifiedX509Svid) -> Record {
    let mut signatures = vec!["native"];
    signatures.extend(svid.hybrid.then_some("ML-DSA-65"));
    let hybrid = if svid.hybrid {
        ", post-quantum signature"
    } else {
        ""
    };
    record! {
        "verified": true;
        "spiffe_id": svid.spiffe_id => label("spiffe id");
        "serial": svid.serial => label("serial");
        "not_before": svid.validity.not_before;
        "not_after": svid.validity.not_after;
        _: format!("{} to {}", svid.validity.not_before, svid.validity.not_after) => label("valid");
        "key_type": inspect::key_type_name(&svid.public_key_spki) => label("key type");
        "authority_id": svid.authority_id => label("authority");
        "signatures": signatures => label("verified"), text(format!("chain, SPIFFE rules, signature{hybrid}"));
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
    let has_ml_dsa_root = || {
        let roots = bundles.iter().map(|one| one.post_quantum_only()).collect();
        verify_x509_svid(&chain, &roots, context.now(), Usage::Either).is_ok()
    };
    if require_hybrid && !svid.hybrid && !has_ml_dsa_root() {
        return Err(Failure::new(
            code::SVID_NOT_POST_QUANTUM,
            "the SVID has no post-quantum signature",
        )
        .with_reason("its authority is not hybrid"));
    }
    context.output.print_record(&describe_verified(&svid))
}

/// Builds a bundle set that contains a single trust domain.
pub fn single_bundle_set(
    trust_domain: &TrustDomain,
    anchors: &[CertificateDer<'_>],
) -> Result<BundleSet, Failure> {
    let (bundle, _skipped) = Bundle::from_certificates(trust_domain, anchors).map_err(|e| {
        Failure::new(
            code::ROOTS_UNUSABLE,
            "the bundle contains a certificate that is not a usable CA certificate",
        )
        .with_cause(&e)
    })?;
    let mut bundles = BundleSet::default();
    bundles.insert(bundle);
    Ok(bundles)
}

pub fn verification_failure(error: &X509SvidError) -> Failure {
    Failure::new(code::SVID_INVALID, "the SVID failed verification").with_cause(error)
}
