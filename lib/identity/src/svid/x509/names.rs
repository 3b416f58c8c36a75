//! Predicts whether an authority can issue a usable certificate for a set of names.
//!
//! Stored entries may violate these rules, because an authority can change. `apply()` must therefore never use them.

use std::net::IpAddr;

use der::asn1::ObjectIdentifier;

use super::portability::{CONSTRUCTED, DNS_NAME, Elements, SEQUENCE};
use super::structure::{CERTIFICATE_BYTES_MAX, CertificateParts};
use crate::entry::{DNS_NAMES_MAX, RegistrationEntry, is_dns_name};
use crate::hybrid::{AlternativeAlgorithm, SUBJECT_ALT_PUBLIC_KEY_INFO};

const NAME_CONSTRAINTS: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.30");
/// Upper bound on a classical leaf without its names, including the space that `prepare` reserves for the signature.
const OTHER_FIELDS_BYTES: usize = 2_048;
const ML_DSA_65_KEY_BYTES: usize = 1_952;
/// The tag and length of an encoded name.
const NAME_HEADER_BYTES: usize = 3;

/// The limits that CA certificates place on the names of their leaves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameRules {
    /// The permitted DNS subtrees of each certificate that has any. A name must match one subtree in every list.
    permitted: Vec<Vec<String>>,
    excluded: Vec<String>,
    is_hybrid: bool,
}

impl NameRules {
    /// Adds the limits of a CA certificate. Malformed input is ignored, since chain verification rejects it.
    pub fn add(&mut self, certificate: &[u8]) {
        let Ok(CertificateParts { tbs, .. }) = CertificateParts::parse(certificate) else {
            return;
        };
        self.is_hybrid |= tbs.extension(SUBJECT_ALT_PUBLIC_KEY_INFO).is_some();
        let extension = tbs.extension(NAME_CONSTRAINTS);
        let Some(mut lists) = extension.and_then(|one| Elements(one.value).take(SEQUENCE)) else {
            return;
        };
        let [permitted_tag, _] = CONSTRUCTED;
        while let Some((tag, subtrees)) = lists.any() {
            let names = dns_subtrees(Elements(subtrees));
            if tag != permitted_tag {
                self.excluded.extend(names);
            } else if !names.is_empty() {
                self.permitted.push(names);
            }
        }
    }

    /// Returns true if a certificate has DNS name constraints.
    #[must_use]
    pub fn has_constraints(&self) -> bool {
        !self.permitted.is_empty() || !self.excluded.is_empty()
    }

    /// Checks a DNS name against the name constraints (RFC 5280 section 4.2.1.10).
    ///
    /// # Errors
    /// Describes the constraint that forbids the name.
    pub fn check_constraints(&self, name: &str) -> Result<(), String> {
        let lower = name.to_ascii_lowercase();
        let is_outside = |list: &&Vec<String>| !list.iter().any(|base| is_under(&lower, base));
        let excludes = |base: &&String| is_under(&lower, base) || wildcard_covers(&lower, base);
        let rule = if let Some(list) = self.permitted.iter().find(is_outside) {
            format!("permit only names under {}", list.join(", "))
        } else if let Some(base) = self.excluded.iter().find(excludes) {
            format!("exclude {base:?}")
        } else if self.has_constraints() && is_address_like(name) {
            "apply only to host names".to_owned()
        } else {
            return Ok(());
        };
        Err(format!(
            "the DNS name {name} violates the upstream CA's name constraints, which {rule}"
        ))
    }

    /// Checks that a leaf with these names can be issued.
    ///
    /// # Errors
    /// Describes the first problem.
    pub fn check(
        &self,
        spiffe_id: &str,
        dns_names: &[String],
        has_ml_dsa_key: bool,
    ) -> Result<(), String> {
        self.check_names(spiffe_id.len(), dns_names, has_ml_dsa_key)
    }

    /// `bytes` is the size of the names other than `dns_names`.
    fn check_names(
        &self,
        mut bytes: usize,
        dns_names: &[String],
        has_ml_dsa_key: bool,
    ) -> Result<(), String> {
        let count = dns_names.len();
        if count > DNS_NAMES_MAX {
            return Err(format!(
                "it has {count} DNS names; at most {DNS_NAMES_MAX} are allowed"
            ));
        }
        for name in dns_names {
            if !is_dns_name(name) {
                return Err(format!("{name:?} is not a DNS name"));
            }
            self.check_constraints(name)?;
            bytes = bytes
                .saturating_add(name.len())
                .saturating_add(NAME_HEADER_BYTES);
        }
        let signature = AlternativeAlgorithm::MlDsa65.signature_length();
        let reserved = match (has_ml_dsa_key, self.is_hybrid) {
            (true, _) => signature.saturating_add(ML_DSA_65_KEY_BYTES),
            (false, true) => signature,
            (false, false) => 0,
        };
        let room = CERTIFICATE_BYTES_MAX
            .saturating_sub(OTHER_FIELDS_BYTES)
            .saturating_sub(reserved);
        if bytes > room {
            return Err(format!(
                "its names take {bytes} bytes, but a certificate has room for {room}"
            ));
        }
        Ok(())
    }

    /// Checks that an X.509-SVID can be issued for an entry.
    ///
    /// # Errors
    /// Describes the first problem.
    pub fn check_entry(&self, entry: &RegistrationEntry) -> Result<(), String> {
        let subject_bytes = entry.subject.to_string().len();
        self.check_names(
            entry.spiffe_id.as_str().len().saturating_add(subject_bytes),
            &entry.dns_names,
            entry.key_type.is_post_quantum(),
        )
    }
}

/// Describes the first of these DNS names that TLS clients would take for an IP address.
#[must_use]
pub fn describe_ip_address(dns_names: &[String]) -> Option<String> {
    let name = dns_names.iter().find(|name| is_address_like(name))?;
    Some(format!(
        "the DNS name {name} looks like an IP address, which most TLS clients never match against a DNS name"
    ))
}

/// The last label of a host name is never numeric (RFC 1123 section 2.1).
fn is_address_like(name: &str) -> bool {
    let last = name.rsplit('.').next().unwrap_or_default();
    !last.is_empty() && last.bytes().all(|byte| byte.is_ascii_digit())
        || name.parse::<IpAddr>().is_ok()
}

fn dns_subtrees(mut subtrees: Elements<'_>) -> Vec<String> {
    let mut names = Vec::new();
    while let Some(mut subtree) = subtrees.take(SEQUENCE) {
        if let Some((DNS_NAME, base)) = subtree.any() {
            names.push(base.escape_ascii().to_string().to_ascii_lowercase());
        }
    }
    names
}

/// A base with a leading dot matches only subdomains, and an empty base matches every name.
fn is_under(name: &str, base: &str) -> bool {
    name.strip_suffix(base).is_some_and(|rest| {
        rest.is_empty() || rest.ends_with('.') || base.is_empty() || base.starts_with('.')
    })
}

fn wildcard_covers(name: &str, host: &str) -> bool {
    host.split_once('.')
        .is_some_and(|(_, parent)| name.strip_prefix("*.") == Some(parent))
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, GeneralSubtree, IsCa, KeyPair,
        KeyUsagePurpose, NameConstraints, SanType,
    };

    use super::*;
    use crate::clock::Timestamp;
    use crate::svid::x509::verify::foreign::verify_non_svid_certificate;

    #[test]
    fn the_prediction_agrees_with_chain_verification() {
        let lists: [&[&str]; 6] = [
            &[],
            &[""],
            &["Corp.test"],
            &[".corp.test"],
            &["db.corp.test"],
            &["a.test", "corp.test"],
        ];
        let names = "corp.test DB.corp.test x.db.corp.test web.corp.test *.corp.test *.db.corp.test xcorp.test \
                     a.test test 10.0.0.1";
        let subtrees = |list: &[&str]| {
            Vec::from_iter(
                list.iter()
                    .map(|one| GeneralSubtree::DnsName((*one).to_owned())),
            )
        };
        let (key, now) = (
            KeyPair::generate().unwrap(),
            Timestamp::from_unix_secs(1_800_000_000),
        );
        for (permitted, excluded) in lists
            .into_iter()
            .flat_map(|one| lists.map(|other| (one, other)))
        {
            let mut root = CertificateParams::default();
            root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            root.name_constraints = Some(NameConstraints {
                permitted_subtrees: subtrees(permitted),
                excluded_subtrees: subtrees(excluded),
            });
            let root = CertifiedIssuer::self_signed(root, KeyPair::generate().unwrap()).unwrap();
            let mut rules = NameRules::default();
            rules.add(root.der());
            for name in names.split(' ') {
                let mut leaf = CertificateParams::default();
                leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
                leaf.subject_alt_names = vec![SanType::DnsName(name.try_into().unwrap())];
                let chain = [leaf.signed_by(&key, &root).unwrap().der().clone()];
                let verified =
                    verify_non_svid_certificate(&chain, std::slice::from_ref(root.der()), now);
                let predicted = rules.check_constraints(name);
                assert_eq!(
                    predicted.is_ok(),
                    verified.is_ok(),
                    "{name} under {rules:?}"
                );
            }
        }
    }
}
