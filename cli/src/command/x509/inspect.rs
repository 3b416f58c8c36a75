//! `x509 inspect`: prints the contents of certificates.

use std::path::Path;

use mintmark_cli_common::certificates::read_certificates;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_identity::hybrid::{
    ALT_SIGNATURE_ALGORITHM, ALT_SIGNATURE_VALUE, SUBJECT_ALT_PUBLIC_KEY_INFO,
};
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::csr::AllowedKeyType;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use rustls_pki_types::CertificateDer;

pub fn run(file: &Path, context: &Context) -> Result<(), Failure> {
    let chain = read_certificates(file, context)?;
    let records = chain
        .iter()
        .enumerate()
        .map(|(position, der)| describe(position, der));
    print_certificates(records.collect::<Result<_, _>>()?, context)
}

/// Prints a list of certificates. Human-readable output shows each certificate in detail.
pub fn print_certificates(records: Vec<Record>, context: &Context) -> Result<(), Failure> {
    if context.output.is_machine_readable() {
        return context.output.print_records(records, "certificates");
    }
    for (index, record) in records.iter().enumerate() {
        if index > 0 {
            context.output.print_raw("")?;
        }
        context.output.print_record(record)?;
    }
    Ok(())
}

fn describe(position: usize, der: &CertificateDer<'_>) -> Result<Record, Failure> {
    let certificate = parse(position, der)?;
    let content = &certificate.content;
    let (names, validity) = (&content.names, &content.validity);
    let role = if content.is_ca() { "authority" } else { "leaf" };
    let dns_names = Vec::from_iter(names.dns_names.iter().map(ToString::to_string));
    // Hybrid certificates use the alternative-signature extensions of X.509 (2019).
    let length = |id| certificate.parts.tbs.extension(id).map(|e| e.value.len());
    let has_key = length(SUBJECT_ALT_PUBLIC_KEY_INFO).is_some();
    let is_signed =
        length(ALT_SIGNATURE_ALGORITHM).is_some() && length(ALT_SIGNATURE_VALUE).is_some();
    let hybrid = record! {
        "alternative_key": has_key;
        "alternative_signature": is_signed;
        "alternative_signature_bytes": length(ALT_SIGNATURE_VALUE).unwrap_or(0);
    };
    let hybrid_text = match (has_key, is_signed) {
        (true, true) => "post-quantum key and signature (2.5.29.72, 73, 74)",
        (true, false) => "post-quantum key without a signature",
        (false, true) => "post-quantum signature (2.5.29.73, 74)",
        (false, false) => "no",
    };
    Ok(record! {
        "position": position => label("certificate"), text(format!("{position} ({role}, {} bytes)", der.len()));
        "role": role;
        "uris": Vec::from_iter(names.uris.iter().map(ToString::to_string)) => label("uri names");
        "dns_names": dns_names;
        "serial": content.serial => label("serial");
        "not_before": validity.not_before;
        "not_after": validity.not_after;
        _: format!("{} to {}", validity.not_before, validity.not_after) => label("valid");
        "authority": content.is_ca();
        "key_type": key_type_name(certificate.parts.tbs.spki) => label("key type");
        "subject_key_id": content.subject_key_id.as_ref().map(hex::encode) => label("subject key");
        "authority_key_id": content.authority_key_id.as_ref().map(hex::encode) => label("authority key");
        "hybrid": hybrid => label("hybrid"), text(hybrid_text);
        "bytes": der.len();
        _: dns_names => optional_label("dns names");
    })
}

pub fn key_type_name(spki: &[u8]) -> String {
    match (AllowedKeyType::parse(spki), KeyAlgorithm::from_spki(spki)) {
        (Ok(AllowedKeyType::Rsa { bits }), _) => format!("rsa-{bits}"),
        (_, known) => known.map_or("other", KeyAlgorithm::as_str).to_owned(),
    }
}

/// Returns the trust domain in the leaf certificate, which selects the bundle for verification.
pub fn trust_domain_of_chain(chain: &[CertificateDer<'_>]) -> Result<TrustDomain, Failure> {
    let unknown = |why: String| {
        Failure::new(code::NOT_AN_SVID, "the certificate is not an X.509-SVID").with_reason(why)
    };
    let leaf = chain
        .first()
        .ok_or_else(|| unknown("no certificate found".to_owned()))?;
    let certificate = parse(0, leaf)?;
    let uri = certificate.content.names.uris.first();
    let uri = uri.ok_or_else(|| unknown("it has no URI SAN".to_owned()))?;
    let id = SpiffeId::parse(uri).map_err(|e| unknown(e.to_string()))?;
    Ok(id.trust_domain().clone())
}

fn parse<'d>(position: usize, der: &'d CertificateDer<'_>) -> Result<Certificate<'d>, Failure> {
    Certificate::parse(der.as_ref()).map_err(|e| {
        Failure::new(
            code::CERTIFICATE_UNREADABLE,
            format!("cannot parse certificate {position}"),
        )
        .with_cause(&e)
    })
}
