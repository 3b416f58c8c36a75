//! The certificates that a server's configuration pins for its upstream.
//!
//! Only pinned roots can be added to the trust bundle, so an upstream CA cannot change which roots workloads trust.

use std::path::Path;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::pem;
use mintmark_identity::svid::x509::{CaCertificate, Certificate};
use mintmark_proto::mintmark::state::v1::PqMode;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::error_text::describe_with_causes;

use super::{SignedIntermediate, UPSTREAM_CLOCK_AHEAD_MAX, UpstreamCause, UpstreamError};

/// Maximum length of an issuer chain, including the root.
const CHAIN_MAX: usize = 4;
/// Maximum number of pinned roots. Also limits how many certificates from a response are considered during path
/// building.
pub(super) const CANDIDATES_MAX: usize = 8;
/// Maximum number of paths that are validated.
const PATHS_MAX: usize = 8;

/// A non-empty set of pinned certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pinned {
    /// The signing certificate and its chain, with the root last.
    Issuer(Vec<CaCertificate>),
    /// The accepted roots for a CA that returns its own chain. Several roots are pinned while the CA is rotating its
    /// root.
    Roots(Vec<CaCertificate>),
}

fn misconfigured(problem: String) -> UpstreamError {
    UpstreamError::new(UpstreamCause::Configuration, problem)
}

fn read(disk: &dyn Disk, path: &Path, max: usize) -> Result<Vec<CaCertificate>, UpstreamError> {
    let name = path.display();
    let failed = |error: &dyn std::error::Error| {
        misconfigured(format!("{name}: {}", describe_with_causes(error)))
    };
    let bytes = disk.read(path).map_err(|error| failed(&error))?;
    let all = pem::parse_certificates(&bytes).map_err(|error| failed(&error))?;
    if all.is_empty() || all.len() > max {
        let count = all.len();
        return Err(misconfigured(format!(
            "{name} has {count} PEM certificates, not 1 to {max}"
        )));
    }
    let parsed: Result<_, _> = all.iter().map(|der| CaCertificate::parse(der)).collect();
    parsed.map_err(|error| failed(&error))
}

impl Pinned {
    /// Reads a PEM file that starts with the signing certificate and ends with the root.
    ///
    /// # Errors
    /// If the file cannot be read, or does not consist of one to four CA certificates.
    pub fn read_issuer(disk: &dyn Disk, path: &Path) -> Result<Self, UpstreamError> {
        read(disk, path, CHAIN_MAX).map(Self::Issuer)
    }

    /// Reads a PEM file of roots.
    ///
    /// # Errors
    /// If the file cannot be read, or does not consist of one to eight CA certificates.
    pub fn read_roots(disk: &dyn Disk, path: &Path) -> Result<Self, UpstreamError> {
        read(disk, path, CANDIDATES_MAX).map(Self::Roots)
    }

    #[must_use]
    pub fn certificates(&self) -> &[CaCertificate] {
        match self {
            Self::Issuer(all) | Self::Roots(all) => all,
        }
    }

    /// Returns true if the issuer and all other certificates in its chain have an ML-DSA key.
    #[must_use]
    pub fn is_hybrid(&self) -> bool {
        matches!(self, Self::Issuer(chain) if chain.iter().all(CaCertificate::is_hybrid))
    }

    /// Returns true if authorities must be hybrid in this mode. `full` relies on its own root, so it follows the upstream.
    pub(crate) fn signs_hybrid(&self, mode: PqMode) -> bool {
        mode == PqMode::Hybrid || mode == PqMode::Full && self.is_hybrid()
    }

    /// Returns true if an authority's issuer chain matches the pinned certificates.
    pub(crate) fn accepts(&self, issuers: &[Vec<u8>]) -> bool {
        let mut pins = self
            .certificates()
            .iter()
            .map(CaCertificate::certificate_der);
        match self {
            Self::Issuer(_) => pins.eq(issuers.iter().map(Vec::as_slice)),
            Self::Roots(_) => issuers
                .last()
                .is_some_and(|root| pins.any(|pin| pin == root)),
        }
    }

    /// Runs all checks that do not require contacting the upstream, to avoid requesting a certificate that could not be
    /// used.
    ///
    /// # Errors
    /// If an authority issued under the pinned certificates could not be valid at `now`, or could not satisfy the
    /// `hybrid` requirement.
    pub fn check_can_sign(&self, hybrid: bool, now: Timestamp) -> Result<(), UpstreamError> {
        if hybrid && !self.is_hybrid() {
            return Err(misconfigured(
                "`pq` is hybrid, but the upstream's certificates have no ML-DSA key: use an upstream that has one, \
                 or run `mintmark cluster settings --pq off`"
                    .to_owned(),
            ));
        }
        let chain = match self {
            Self::Issuer(chain) => chain,
            Self::Roots(roots) if roots.iter().any(|root| now < root.validity().not_after) => {
                return Ok(());
            }
            Self::Roots(_) => return Err(misconfigured("its pinned root has expired".to_owned())),
        };
        if !hybrid && chain.iter().any(CaCertificate::is_hybrid) {
            return Err(misconfigured(
                "the upstream's certificate has an ML-DSA key, so everything under it must be hybrid: run \
                 `mintmark cluster settings --pq hybrid`"
                    .to_owned(),
            ));
        }
        for (above, certificate) in chain.iter().enumerate() {
            let (id, validity) = (certificate.id(), certificate.validity());
            let parsed = Certificate::parse(certificate.certificate_der()).ok();
            let limit = parsed.and_then(|one| one.content.basic_constraints?.path_len_constraint);
            let problem = if validity.not_after <= now {
                format!("expired at {}", validity.not_after)
            } else if validity.not_before.since(now) > UPSTREAM_CLOCK_AHEAD_MAX {
                format!("is not valid before {}", validity.not_before)
            } else if let Some(limit) = limit.filter(|limit| usize::from(*limit) <= above) {
                format!(
                    "has path length {limit}, which leaves no room for the cluster's CA: reissue it with a greater \
                     one, or use `upstream.offline`"
                )
            } else {
                continue;
            };
            return Err(misconfigured(format!("its certificate {id} {problem}")));
        }
        Ok(())
    }

    /// Returns the candidate issuer chains from the certificate to a pinned root. Certificates are matched by name
    /// only.
    #[must_use]
    pub fn candidate_paths(&self, signed: &SignedIntermediate) -> Vec<Vec<Vec<u8>>> {
        let pins = self
            .certificates()
            .iter()
            .map(CaCertificate::certificate_der);
        if let Self::Issuer(_) = self {
            return vec![pins.map(<[u8]>::to_vec).collect()];
        }
        let mut roots: Vec<_> = pins
            .filter_map(|der| Certificate::parse(der).ok())
            .collect();
        // A renewed root may have the same name and key as its predecessor.
        roots.sort_by_key(|root| std::cmp::Reverse(root.content.validity.not_after));
        let others = signed.issuer_chain.iter().take(CANDIDATES_MAX);
        let others = others.filter_map(|der| Certificate::parse(der).ok());
        let others: Vec<_> = others.filter(|one| !one.is_self_issued()).collect();
        let Ok(own) = Certificate::parse(&signed.certificate) else {
            return Vec::new();
        };
        // Breadth first, so that the shortest path wins.
        let (mut open, mut paths) = (vec![vec![&own]], Vec::new());
        for _ in 0..CHAIN_MAX {
            for path in std::mem::take(&mut open) {
                let issuer = path.last().map(|last| last.parts.tbs.issuer);
                let is_issuer = |one: &&Certificate<'_>| {
                    Some(one.parts.tbs.subject) == issuer
                        && path.iter().all(|known| known.parts.der != one.parts.der)
                };
                let extended = |next| [path.as_slice(), &[next]].concat();
                paths.extend(roots.iter().filter(is_issuer).map(extended));
                open.extend(others.iter().filter(is_issuer).map(extended));
            }
        }
        let issuers = |path: &Vec<&Certificate<'_>>| {
            let above = path.iter().skip(1);
            above.map(|one| one.parts.der.to_vec()).collect()
        };
        paths.iter().take(PATHS_MAX).map(issuers).collect()
    }
}
