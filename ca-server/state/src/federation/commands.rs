//! Descriptions of the commands that manage federated trust domains.

use mintmark_governance::role::Permission;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, PutFederation, RecordBundleFetch, RecordBundlePoll, RemoveFederation,
};
use mintmark_proto::mintmark::state::v1::BundleEndpoint;

use crate::State;
use crate::audit::changes::{Fields, diff};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{
    FORMAT_GUARDS, FORMAT_PARTNER_PINS, FORMAT_POST_QUANTUM, FORMAT_RELEASE_0_3,
};
use crate::core::refusals::Decision;

impl ReplicatedCommand for PutFederation {
    const APPLY: Apply<Self> = State::put_federation;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: if self.pin.is_empty() {
                bundle_format(&self.trust_domain, &self.bundle)
            } else {
                FORMAT_PARTNER_PINS
            },
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::FederationUpdate]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "federation.update", self.trust_domain.clone())
    }
}

impl ReviewedCommand for PutFederation {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        // A federation that was removed in the meantime must stay removed.
        let mut domains = state.federated_domains();
        let is_known = domains.any(|one| one.trust_domain().as_str() == self.trust_domain);
        Ok(vec![u8::from(is_known)])
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let known = state
            .federated_domains()
            .map(|one| &one.record)
            .find(|one| one.trust_domain == self.trust_domain);
        let fields = |endpoint: Option<&BundleEndpoint>, bundle: &[u8], managed_by: &str| {
            let endpoint = endpoint.cloned().unwrap_or_default();
            Fields::default()
                .text("url", &endpoint.url)
                .text("endpoint_id", &endpoint.spiffe_id)
                .digest("bundle_sha256", bundle)
                .text("managed_by", managed_by)
        };
        let old_endpoint = known.and_then(|old| old.endpoint.as_ref());
        let before = known.map(|old| {
            // A bundle refresh must not void a request that does not modify the bundle.
            let bundle: &[u8] = if self.bundle.is_empty() {
                &[]
            } else {
                &old.bundle
            };
            fields(old_endpoint, bundle, &old.managed_by)
        });
        let endpoint = self.endpoint.as_ref().or(old_endpoint);
        let mut after = fields(endpoint, &self.bundle, &self.managed_by);
        if !self.pin.is_empty() {
            after = after.hex("pin", &self.pin);
        }
        let action = match known {
            Some(_) => "federation.update",
            None => "federation.create",
        };
        vec![diff(action, &self.trust_domain, before, Some(after))]
    }
}

impl ReplicatedCommand for RemoveFederation {
    const APPLY: Apply<Self> = State::remove_federation;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::FederationRemoval]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "federation.remove", self.trust_domain.clone())
    }
}

impl ReplicatedCommand for RecordBundleFetch {
    const APPLY: Apply<Self> = State::record_bundle_fetch;

    fn rules(&self) -> Rules<'_> {
        let min_format = if self.pin.is_some() {
            FORMAT_PARTNER_PINS
        } else if self.skipped_keys.is_empty() {
            FORMAT_RELEASE_0_3
        } else {
            FORMAT_GUARDS
        };
        Rules {
            min_format: min_format.max(bundle_format(&self.trust_domain, &self.bundle)),
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::FederationRefresh]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "federation.refresh", self.trust_domain.clone())
    }
}

impl ReplicatedCommand for RecordBundlePoll {
    const APPLY: Apply<Self> = |state, context, body| state.record_bundle_poll(context, body);

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GUARDS,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "federation.poll", String::new())
    }
}

/// Returns the earliest format for a bundle document. Older servers would leave its ML-DSA roots out of the audit event.
fn bundle_format(trust_domain: &str, document: &[u8]) -> u32 {
    let domain = TrustDomain::parse(trust_domain).ok();
    match domain.and_then(|domain| Bundle::from_document(&domain, document).ok()) {
        Some((bundle, _)) if !bundle.post_quantum.is_empty() => FORMAT_POST_QUANTUM,
        _ => FORMAT_RELEASE_0_3,
    }
}
