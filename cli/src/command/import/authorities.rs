//! Synchronizes authorities between SPIRE's trust bundle and this cluster's trust bundle.
//!
//! Only this cluster's own authorities are sent to SPIRE. Because revocation is permanent, an imported authority is
//! revoked only if it has been removed from the server that it was imported from. Its absence from a file, which may be
//! outdated, or from a different server is not sufficient.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::planned_change::command;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::Failure;
use mintmark_identity::bundle::{Bundle, BundleCertificate, JwtAuthority};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::portability::check_portable_anchor;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::convert::bundle::{anchors_from_spire, bundle_to_spire};
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::other_change::Change;
use mintmark_proto::mintmark::cluster::v1::{ListAuthoritiesRequest, RevokeAuthorityRequest};
use mintmark_proto::mintmark::raft::v1::{RevokeAuthority, command::Body};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};
use mintmark_proto::spire::bundle as bundles;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_proto::spire::types;
use mintmark_records::authority::other_trust_domain_of;
use prost::Message;
use tonic::transport::Channel;

use super::importer::Importer;
use super::report::ImportReport;

const REVOKED: &str = "it is revoked in this cluster";

impl Importer<'_> {
    /// Imports and revokes authorities to match SPIRE's bundle, and sends this cluster's authorities to `spire`, if
    /// given. If a step fails, the remaining steps still run.
    pub(super) async fn authorities(
        &self,
        own: &Bundle,
        theirs: &types::Bundle,
        spire: Option<Channel>,
        report: &mut ImportReport,
    ) -> Result<(), Failure> {
        let client = ClusterClient::new(self.channel.clone());
        let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
        let call = client.list_authorities(ListAuthoritiesRequest {});
        let known = send_request("list authorities", call).await?.authorities;
        let mut outcome = self.add_authorities(own, &known, theirs, report).await;
        if let Some(spire) = spire {
            let given = self.give_authorities(own, &known, theirs, spire, report);
            outcome = outcome.and(given.await);
        }
        for authority in &known {
            outcome = outcome.and(self.follow_withdrawal(authority, theirs, report).await);
        }
        outcome
    }

    /// Imports SPIRE's authorities, so that local workloads trust SVIDs issued by SPIRE.
    async fn add_authorities(
        &self,
        own: &Bundle,
        known: &[Authority],
        theirs: &types::Bundle,
        report: &mut ImportReport,
    ) -> Result<(), Failure> {
        let mut missing = MissingAuthorities::between(theirs, &bundle_to_spire(own, None));
        let skipped = missing.remove_unusable(known, self.context.now());
        for (name, why) in &skipped {
            report.record_skipped(format!("authority {name}"), *why);
        }
        for id in &missing.tainted {
            let why = "SPIRE is retiring it, so it signs no new SVIDs";
            report.record_skipped(format!("authority {id}"), why);
        }
        for key in &theirs.wit_authorities {
            let why = "Mintmark does not support WIT-SVIDs";
            report.record_skipped(format!("authority {}", key.key_id), why);
        }
        report.unchanged += missing.known;
        if missing.is_empty() {
            return Ok(());
        }
        missing.check_portable()?;
        let mut added = missing.names();
        let operation = "add SPIRE's authorities to the trust bundle";
        if self.dry_run {
            let change = Change::AppendBundle(missing.request().encode_to_vec());
            if let Some(status) = self.try_change(Some(change)).await? {
                return Err(Failure::from_status(operation, &status));
            }
        } else {
            let now = append(self.channel.clone(), &missing, operation, &self.limited).await?;
            // The servers also skip authorities that were revoked and are no longer listed.
            let mut still = MissingAuthorities::between(theirs, &now).names();
            still.retain(|name| added.contains(name));
            for name in &still {
                report.record_skipped(format!("authority {name}"), REVOKED);
            }
            added.retain(|name| !still.contains(name));
        }
        report.authorities = added;
        Ok(())
    }

    /// Adds this cluster's own authorities to SPIRE, so that its workloads trust SVIDs issued here.
    async fn give_authorities(
        &self,
        own: &Bundle,
        known: &[Authority],
        theirs: &types::Bundle,
        spire: Channel,
        report: &mut ImportReport,
    ) -> Result<(), Failure> {
        let mut missing = MissingAuthorities::between(&bundle_to_spire(own, None), theirs);
        for foreign in known.iter().filter(|one| one.foreign) {
            missing.x509.retain(|one| one.asn1 != foreign.certificate);
            missing.jwt.retain(|one| one.key_id != foreign.id);
        }
        if !missing.is_empty() && !self.dry_run {
            let operation = "add this cluster's authorities to SPIRE's bundle";
            append(spire, &missing, operation, self.context).await?;
        }
        report.authorities_added_to_spire = missing.names();
        Ok(())
    }

    /// Revokes an imported authority that SPIRE has removed. Any other revocation or taint that exists on only one side
    /// is reported as a conflict.
    async fn follow_withdrawal(
        &self,
        authority: &Authority,
        theirs: &types::Bundle,
        report: &mut ImportReport,
    ) -> Result<(), Failure> {
        let id = &authority.id;
        let end = authority.not_after_ms;
        if end != 0 && end <= self.context.now().unix_millis() {
            return Ok(());
        }
        let is_revoked = authority.state() == AuthorityState::Revoked;
        // SPIRE always has an X.509 authority, so a bundle without one is not evidence of a revocation.
        let is_from_there = !self.source.is_empty()
            && authority.imported_from == self.source
            && !theirs.x509_authorities.is_empty();
        match (authority.foreign, is_revoked, taint_in(theirs, authority)) {
            (false, true, Some(_)) => report.record_conflict(format!(
                "authority {id}: it is revoked here, but SPIRE's workloads trust it until it expires"
            )),
            (true, false, Some(true)) => report.record_conflict(format!(
                "authority {id}: SPIRE has tainted it; import again after SPIRE has revoked it"
            )),
            (true, false, None) if is_from_there => {
                self.revoke(id).await?;
                report.revoked_authorities.push(id.clone());
            }
            (true, false, None) => report.record_conflict(format!(
                "authority {id}: it is not in SPIRE's bundle; if SPIRE revoked it, run `mintmark authority revoke {id}`"
            )),
            _ => {}
        }
        Ok(())
    }

    async fn revoke(&self, id: &str) -> Result<(), Failure> {
        let authority_id = id.to_owned();
        let operation = format!("revoke authority {id}, which SPIRE has revoked");
        if self.dry_run {
            let change = command(Body::RevokeAuthority(RevokeAuthority { authority_id }));
            let refusal = self.try_change(Some(change)).await?;
            return refusal.map_or(Ok(()), |status| {
                Err(Failure::from_status(&operation, &status))
            });
        }
        let mut client = ClusterClient::new(self.channel.clone());
        let asked = RevokeAuthorityRequest { authority_id };
        let call = async |asked| client.revoke_authority(asked).await;
        let revoked = send_with_approval(self.context, &operation, asked, call).await;
        revoked.map(drop)
    }
}

/// Rejects a bundle whose certificates belong to another trust domain, regardless of the trust domain declared in the
/// bundle.
pub(super) fn check_trust_domain(bundle: &types::Bundle, own: &TrustDomain) -> Result<(), Failure> {
    let mut certificates = bundle.x509_authorities.iter();
    match certificates.find_map(|one| other_trust_domain_of(&one.asn1, own)) {
        None => Ok(()),
        Some(other) => {
            let what = format!(
                "the bundle contains an authority for {other}, but this cluster's trust domain is {own}"
            );
            Err(Failure::new(code::SPIRE_DOMAIN_DIFFERS, what))
        }
    }
}

/// Returns whether an authority is marked as tainted in the bundle, or `None` if the authority is not in the bundle.
fn taint_in(bundle: &types::Bundle, authority: &Authority) -> Option<bool> {
    if authority.kind() == AuthorityKind::X509 {
        let mut certificates = bundle.x509_authorities.iter();
        // One item may hold several certificates.
        let found = certificates.find(|one| {
            let anchors = BundleCertificate::parse_concatenated(&one.asn1).unwrap_or_default();
            anchors.iter().any(|anchor| anchor.id() == authority.id)
        });
        return found.map(|one| one.tainted);
    }
    let mut keys = bundle.jwt_authorities.iter();
    let found = keys.find(|key| key.key_id == authority.id);
    found.map(|key| key.tainted)
}

/// Authorities that are in one bundle but not in another.
#[derive(Default)]
struct MissingAuthorities {
    x509: Vec<types::X509Certificate>,
    jwt: Vec<types::JwtKey>,
    /// Tainted authorities, which are skipped.
    tainted: Vec<String>,
    /// Number of authorities in both bundles.
    known: usize,
}

impl MissingAuthorities {
    fn request(&self) -> bundles::AppendBundleRequest {
        bundles::AppendBundleRequest {
            x509_authorities: self.x509.clone(),
            jwt_authorities: self.jwt.clone(),
            ..bundles::AppendBundleRequest::default()
        }
    }

    fn between(from: &types::Bundle, to: &types::Bundle) -> Self {
        let mut missing = Self::default();
        for one in &from.x509_authorities {
            if to
                .x509_authorities
                .iter()
                .any(|known| known.asn1 == one.asn1)
            {
                missing.known += 1;
            } else if one.tainted {
                missing.tainted.push(certificate_name(one));
            } else {
                missing.x509.push(one.clone());
            }
        }
        for one in &from.jwt_authorities {
            if to
                .jwt_authorities
                .iter()
                .any(|known| known.key_id == one.key_id)
            {
                missing.known += 1;
            } else if one.tainted {
                missing.tainted.push(one.key_id.clone());
            } else {
                missing.jwt.push(one.clone());
            }
        }
        missing
    }

    /// Removes the authorities that the servers would skip, and returns the name of each with the reason.
    fn remove_unusable(
        &mut self,
        known: &[Authority],
        now: Timestamp,
    ) -> Vec<(String, &'static str)> {
        let mut removed = Vec::new();
        let mut keep = |name: String, expires_at: Option<Timestamp>| {
            let is_revoked =
                |one: &Authority| one.id == name && one.state() == AuthorityState::Revoked;
            let reason = if expires_at.is_some_and(|at| at <= now) {
                Some("it has expired")
            } else {
                known.iter().any(is_revoked).then_some(REVOKED)
            };
            removed.extend(reason.map(|reason| (name, reason)));
            reason.is_none()
        };
        self.x509.retain(|one| {
            let parsed = Certificate::parse(&one.asn1).ok();
            let expires_at = parsed.map(|parsed| parsed.content.validity.not_after);
            keep(certificate_name(one), expires_at)
        });
        self.jwt.retain(|key| {
            let expires_at =
                (key.expires_at > 0).then(|| Timestamp::from_unix_secs(key.expires_at));
            keep(key.key_id.clone(), expires_at)
        });
        removed
    }

    /// Rejects malformed and non-portable authorities using the same rules as the servers, so that a dry run fails in
    /// the same way as a real run.
    fn check_portable(&self) -> Result<(), Failure> {
        let refused = |cause: &dyn std::error::Error| {
            Failure::new(
                code::SPIRE_DATA_INVALID,
                "SPIRE's bundle contains an unusable authority",
            )
            .with_cause(cause)
        };
        for certificate in &self.x509 {
            for anchor in anchors_from_spire(certificate).map_err(|error| refused(&error))? {
                check_portable_anchor(&anchor.certificate).map_err(|error| refused(&error))?;
            }
        }
        for key in &self.jwt {
            JwtAuthority::try_from(key).map_err(|error| refused(&error))?;
        }
        Ok(())
    }

    fn is_empty(&self) -> bool {
        self.x509.is_empty() && self.jwt.is_empty()
    }

    fn names(&self) -> Vec<String> {
        let x509 = self.x509.iter().map(certificate_name);
        x509.chain(self.jwt.iter().map(|key| key.key_id.clone()))
            .collect()
    }
}

/// Returns the display name of an authority, or a placeholder if its certificate cannot be parsed.
fn certificate_name(certificate: &types::X509Certificate) -> String {
    let anchor = BundleCertificate::parse(&certificate.asn1);
    anchor.map_or_else(
        |_| "(unreadable)".to_owned(),
        |anchor| anchor.id().to_owned(),
    )
}

/// Appends authorities to the bundle of a SPIRE or Mintmark server, and returns the resulting bundle.
async fn append(
    channel: Channel,
    missing: &MissingAuthorities,
    operation: &str,
    context: &Context,
) -> Result<types::Bundle, Failure> {
    let mut client = BundleClient::new(channel);
    let call = async |asked| client.append_bundle(asked).await;
    send_with_approval(context, operation, missing.request(), call).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_and_revoked_authorities_are_skipped_each_with_its_own_reason() {
        let key = |key_id: &str, expires_at| types::JwtKey {
            key_id: key_id.to_owned(),
            expires_at,
            ..types::JwtKey::default()
        };
        let mut missing = MissingAuthorities {
            jwt: vec![key("old", 50), key("revoked", 200), key("new", 0)],
            ..MissingAuthorities::default()
        };
        let revoked = Authority {
            id: "revoked".to_owned(),
            state: AuthorityState::Revoked.into(),
            ..Authority::default()
        };
        let skipped = missing.remove_unusable(&[revoked], Timestamp::from_unix_secs(100));
        let expected = [("old", "it has expired"), ("revoked", REVOKED)];
        assert_eq!(skipped, expected.map(|(id, why)| (id.to_owned(), why)));
        assert_eq!(missing.names(), ["new"]);
        assert!(missing.check_portable().is_err(), "it has no public key");
    }
}
