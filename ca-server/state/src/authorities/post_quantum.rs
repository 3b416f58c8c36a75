//! Rules for `--pq full`, under which each X.509 authority also has a pure ML-DSA-65 root.
//!
//! The root is part of the authority's record, so it needs no life cycle of its own.

use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_proto::convert::bundle::post_quantum_root;
use mintmark_proto::mintmark::raft::v1::Intent;
use mintmark_proto::mintmark::state::v1::{
    Authority, AuthorityKind, AuthorityState, PqMode, Settings,
};

use crate::State;
use crate::core::format::{FORMAT_POST_QUANTUM, FORMAT_POST_QUANTUM_UPSTREAMS};
use crate::core::refusals::{CommandRefusal, Decision};

/// The profile version of an X.509-SVID that has an ML-DSA-65 key and is signed by the ML-DSA root.
pub const POST_QUANTUM_PROFILE_VERSION: u32 = 2;

fn has_root(authority: &Authority) -> bool {
    !authority.post_quantum_certificate.is_empty()
}

/// Returns true if the authority has exactly the keys that the post-quantum mode requires.
#[must_use]
pub fn matches_post_quantum_mode(settings: &Settings, authority: &Authority) -> bool {
    let mode = match authority.kind() {
        AuthorityKind::X509 => settings.pq(),
        _ => PqMode::Off,
    };
    match mode {
        PqMode::Full => has_root(authority) && may_have_root(authority),
        _ => !has_root(authority) && authority.hybrid == (mode == PqMode::Hybrid),
    }
}

/// An intermediate is hybrid only if its upstream CA is.
fn may_have_root(authority: &Authority) -> bool {
    authority.hybrid || !authority.upstream_chain.is_empty()
}

pub(super) fn check_root(authority: &Authority) -> Decision<()> {
    if !has_root(authority) || may_have_root(authority) && post_quantum_root(authority).is_some() {
        return Ok(());
    }
    Err(CommandRefusal::invalid(
        "the post-quantum certificate is not the ML-DSA-65 root of a hybrid authority",
    ))
}

/// Returns the audit reason that links an authority to the key ID in its ML-DSA SVIDs.
pub(super) fn describe_root(authority: &Authority) -> String {
    let root = post_quantum_root(authority);
    root.map(|root| format!("{} root {}", KeyAlgorithm::MlDsa65, root.id()))
        .unwrap_or_default()
}

impl State {
    /// Returns true if the mode is `full` and the active authority has an ML-DSA root.
    #[must_use]
    pub fn issues_post_quantum(&self) -> bool {
        self.is_mode_full()
            && self
                .active_authority(AuthorityKind::X509)
                .is_some_and(has_root)
    }

    /// Returns true if agents and operators must authenticate with ML-DSA.
    #[must_use]
    pub fn requires_post_quantum(&self) -> bool {
        self.settings()
            .is_some_and(|settings| settings.require_post_quantum)
    }

    fn is_mode_full(&self) -> bool {
        self.settings()
            .is_some_and(|settings| settings.pq() == PqMode::Full)
    }

    /// Returns the audit reason of an issuance, which is empty for classical keys, as in earlier releases.
    pub(crate) fn describe_key_algorithm(&self, intent: &Intent) -> String {
        let is_ml_dsa = intent.profile_version == POST_QUANTUM_PROFILE_VERSION;
        if is_ml_dsa && self.format_version() >= FORMAT_POST_QUANTUM {
            KeyAlgorithm::MlDsa65.to_string()
        } else {
            String::new()
        }
    }

    /// Checks that the cluster can enter or leave `full`.
    pub(crate) fn check_post_quantum_mode(&self, new: &Settings) -> Decision<()> {
        if new.require_post_quantum && new.pq() != PqMode::Full {
            return Err(CommandRefusal::requirement_needs_full_mode());
        }
        match (self.is_mode_full(), new.pq() == PqMode::Full) {
            (false, true)
                if self.format_version() < FORMAT_POST_QUANTUM_UPSTREAMS
                    && self.uses_upstream_ca() =>
            {
                Err(CommandRefusal::post_quantum_upstream_needs_upgrade())
            }
            (true, false) => {
                let mut blocking = self
                    .entries()
                    .filter(|entry| entry.key_type.is_post_quantum());
                match blocking.next() {
                    Some(first) => Err(CommandRefusal::entries_need_post_quantum(
                        blocking.count().saturating_add(1),
                        &first.spiffe_id,
                    )),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn uses_upstream_ca(&self) -> bool {
        use AuthorityState::{Active, Prepared, Published};
        self.authorities.iter().any(|one| {
            !one.upstream_chain.is_empty() && matches!(one.state(), Prepared | Published | Active)
        })
    }
}
