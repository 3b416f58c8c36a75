//! Decides which identities and bundles belong in the files.
//!
//! An agent omits an SVID both when it is withdrawn and when it is unusable and has no replacement yet. An omitted SVID
//! that is still valid was withdrawn. One that has expired or lost its authority grants nothing, so it keeps its place
//! until it is replaced, or until the agent confirms that its entry has expired or was deleted.

use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::x509_svid::X509Svid;
use mintmark_proto::code;
use mintmark_workload_api::client::x509::{X509Identity, X509Update};
use mintmark_workload_api::limits::Limits;
use mintmark_workload_api::source::bundles::X509Bundles;
use mintmark_workload_api::source::x509::X509Context;

#[derive(Default)]
pub(crate) struct WantedIdentities {
    /// `None` before the first update, and after the agent has withdrawn everything.
    pub(crate) update: Option<X509Update>,
    /// The chains in `update` that the agent no longer sends.
    awaiting_replacement: Vec<Vec<Vec<u8>>>,
}

impl WantedIdentities {
    pub(crate) fn set_svids(&mut self, received: &X509Context, now: Timestamp) {
        let mut update = received.to_update();
        let before = self
            .update
            .take()
            .map(|update| update.identities)
            .unwrap_or_default();
        self.awaiting_replacement.clear();
        for (index, mut old) in before.into_iter().enumerate() {
            if has_replacement(&update, &old) || is_withheld(&old, received.bundles()) {
                continue;
            }
            set_own_bundle(&mut old, received.bundles());
            if why_unusable(&old, now).is_some() {
                self.awaiting_replacement.push(old.chain.clone());
                update
                    .identities
                    .insert(index.min(update.identities.len()), old);
            }
        }
        self.update = Some(update);
    }

    pub(crate) fn set_bundles(&mut self, bundles: &X509Bundles) {
        let Some(update) = &mut self.update else {
            return;
        };
        let all = bundles
            .trust_domains()
            .filter_map(|domain| Some((domain.clone(), to_owned(bundles.authorities(domain)?))));
        update.federated = all.collect();
        for identity in &mut update.identities {
            set_own_bundle(identity, bundles);
            update.federated.remove(identity.spiffe_id.trust_domain());
        }
    }

    pub(crate) fn awaits_replacement(&self) -> bool {
        !self.awaiting_replacement.is_empty()
    }

    /// Withdraws the omitted SVIDs that have no replacement in the process's complete set.
    pub(crate) fn confirm_withdrawals(&mut self, complete: &X509Update) {
        let omitted = std::mem::take(&mut self.awaiting_replacement);
        if let Some(update) = &mut self.update {
            update
                .identities
                .retain(|one| !omitted.contains(&one.chain) || has_replacement(complete, one));
        }
    }
}

fn has_replacement(update: &X509Update, old: &X509Identity) -> bool {
    update.identities.iter().any(|new| match old.hint.as_str() {
        "" => new.spiffe_id == old.spiffe_id,
        hint => new.hint == hint,
    })
}

/// Returns true for a classical SVID of a process that now requires post-quantum. Peers still accept it, so its
/// omission is a withdrawal.
fn is_withheld(identity: &X509Identity, bundles: &X509Bundles) -> bool {
    let own = bundles.as_set().get(identity.spiffe_id.trust_domain());
    let svid = X509Svid::parse(&identity.chain.concat(), identity.private_key.clone());
    own.is_some_and(|own| own.x509.is_empty()) && svid.is_ok_and(|svid| !svid.is_post_quantum())
}

fn set_own_bundle(identity: &mut X509Identity, bundles: &X509Bundles) {
    if let Some(authorities) = bundles.authorities(identity.spiffe_id.trust_domain()) {
        identity.bundle = to_owned(authorities);
    }
}

fn to_owned(authorities: Vec<&[u8]>) -> Vec<Vec<u8>> {
    authorities.into_iter().map(<[u8]>::to_vec).collect()
}

/// Returns the reason why peers reject an SVID that was valid when it arrived.
pub(crate) fn why_unusable(identity: &X509Identity, now: Timestamp) -> Option<Failure> {
    let failure = |reason: &str| {
        let what = format!("the SVID of {} is no longer valid", identity.spiffe_id);
        Failure::new(code::EXPORT_OUTDATED, what).with_reason(reason)
    };
    let svid = X509Svid::parse(&identity.chain.concat(), identity.private_key.clone());
    if svid.is_ok_and(|svid| svid.validity().not_after <= now) {
        return Some(failure("it expired, and the agent has not replaced it"));
    }
    let alone = X509Update {
        identities: vec![identity.clone()],
        federated: std::collections::BTreeMap::new(),
    };
    X509Context::check(alone, &Limits::default(), now)
        .is_err()
        .then(|| failure("its authority was removed from the trust bundle"))
}
