//! The two steps of a signing ceremony with an offline CA: exporting a CSR, and importing the signed certificate.
//!
//! The imported certificate is the cluster's X.509 authority itself, so a path length of 0 suffices.

use std::path::PathBuf;
use std::time::Duration;

use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::raft::v1::{ImportAuthority, RequestAuthority};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, PqMode};
use mintmark_queries::compromise::is_requested_key_compromised;
use mintmark_runtime::disk::Disk;

use super::pinned::CANDIDATES_MAX;
use super::{
    Pinned, SignedIntermediate, UpstreamError, UpstreamSetting, request_offline_key,
    validate_import,
};
use crate::authority::lifecycle::NewAuthoritySpec;
use crate::authority::rotation::{AuthorityRotation, RotationError};
use crate::vault::keyring::{RecordKind, SealedRecord};

/// The ML-DSA root is created with the CSR, before the offline CA chooses the authority's lifetime, so it must outlast
/// any such choice. It still leaves the bundle with its authority.
const ML_DSA_ROOT_TTL: Duration = Duration::from_hours(30 * 365 * 24);

/// The PEM file containing the roots that an imported certificate may chain to.
#[derive(Debug, Clone)]
pub struct OfflineRoots(pub PathBuf);

impl OfflineRoots {
    /// Reads the roots.
    ///
    /// # Errors
    /// See [`Pinned::read_roots`].
    pub fn read(&self, disk: &dyn Disk) -> Result<Pinned, UpstreamError> {
        Pinned::read_roots(disk, &self.0)
    }
}

fn rejected(problem: impl Into<String>) -> RotationError {
    RotationError::ImportRejected(problem.into())
}

impl AuthorityRotation {
    /// Generates a key, and returns the command that stores the key and its CSR. This works with any configuration, so
    /// that the ceremony can take place before migrating to the offline CA.
    ///
    /// # Errors
    /// If the vault is sealed, or the cluster is hybrid.
    pub fn draft_authority_request(
        &self,
        replace: bool,
    ) -> Result<RequestAuthority, RotationError> {
        let job = &self.0;
        let (trust_domain, settings) = job
            .consensus
            .read(|state| Some((state.trust_domain()?.clone(), state.settings()?.clone())))
            .ok_or(RotationError::NotInitialized)?;
        if settings.pq() == PqMode::Hybrid {
            return Err(RotationError::Refused(
                "a CSR cannot carry the ML-DSA key of a hybrid authority: use a disk or key-service upstream, or run \
                 `mintmark cluster settings --pq off`"
                    .to_owned(),
            ));
        }
        let spec = NewAuthoritySpec {
            trust_domain: &trust_domain,
            settings: &settings,
            kind: AuthorityKind::X509,
            now: job.host.clock.now(),
        };
        let root_validity =
            (settings.pq() == PqMode::Full).then(|| Validity::issued_at(spec.now, ML_DSA_ROOT_TTL));
        let requested = request_offline_key(
            &trust_domain,
            &spec.subject(),
            root_validity,
            &*job.host.entropy,
        );
        let requested = requested.map_err(RotationError::Refused)?;
        let name = format!("authority-{}", hex::encode(spki_sha256(&requested.spki)));
        let sealed = job
            .keyring
            .seal(RecordKind::Authority, &name, &requested.key)?;
        Ok(RequestAuthority {
            csr: requested.csr,
            public_key_spki: requested.spki,
            key: Some(sealed),
            replace,
            post_quantum_certificate: requested.ml_dsa_root,
        })
    }

    /// Validates certificates, in any order, against the pending key and the pinned roots. Returns the command that
    /// imports them.
    ///
    /// # Errors
    /// If no certificate matches the pending key, or SVIDs issued under the certificate would fail verification.
    pub fn draft_import(
        &self,
        certificates: Vec<Vec<u8>>,
        allow_exposed_key: bool,
    ) -> Result<ImportAuthority, RotationError> {
        let job = &self.0;
        let UpstreamSetting::Offline(roots) = &job.upstream else {
            return Err(rejected(
                "this server's configuration pins no offline root: set `upstream.offline.roots` on every server, \
                 and restart them one by one",
            ));
        };
        let pinned = roots.read(&*job.host.disk);
        let pinned = pinned.map_err(|error| rejected(error.problem))?;
        if certificates.len() > CANDIDATES_MAX {
            let problem = format!("there are more than {CANDIDATES_MAX} certificates");
            return Err(rejected(problem));
        }
        // An authority dates from its import, so this key would never be revoked.
        if job.consensus.read(is_requested_key_compromised) {
            return Err(rejected(
                "a compromised server may have the key of the pending CSR. Start again with \
                 `mintmark authority csr --new-key`",
            ));
        }
        let pending = job.consensus.read(|state| {
            let request = state.authority_request()?;
            let record = SealedRecord::find(state, job.keyring.node_id(), &request.vault_record);
            let spki = request.public_key_spki.clone();
            Some((state.trust_domain()?.clone(), spki, record))
        });
        let (trust_domain, spki, record) = pending.ok_or_else(|| {
            rejected(
                "no CSR is pending. If `mintmark authority list` does not show it as imported, start again with \
                 `mintmark authority csr`",
            )
        })?;
        let is_own =
            |der: &&Vec<u8>| Certificate::parse(der).is_ok_and(|one| one.parts.tbs.spki == spki);
        let Some(certificate) = certificates.iter().find(is_own).cloned() else {
            return Err(rejected(
                "no X.509 v3 certificate in the file is for the pending CSR, which `mintmark authority csr` prints",
            ));
        };
        let signed = SignedIntermediate {
            certificate,
            issuer_chain: certificates,
        };
        let key = job.keyring.open(RecordKind::Authority, &record?)?;
        let valid = validate_import(&signed, &pinned, &trust_domain, key.expose(), &job.host);
        let mut chain = valid.map_err(rejected)?.issuers;
        chain.insert(0, signed.certificate);
        Ok(ImportAuthority {
            chain,
            allow_exposed_key,
        })
    }
}
