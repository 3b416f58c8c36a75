//! Federated trust domains: their endpoints, latest bundles and fetch status.
//!
//! A federated bundle is only served to workloads and grants no access to this cluster. It is never part of
//! [`State::cluster_authorities`]. Only an operator can roll a bundle back to an older version, or re-create a
//! federation that an operator has deleted. Keys that would break workloads are stored but never served, regardless of
//! how the bundle was obtained. `ca-server` fetches bundles, and `fanout` distributes them to agents.

mod commands;
pub(crate) mod partner_authorities;

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_identity::bundle::Bundle;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::federation::{BundleEndpoint, BundleFreshness, EndpointProfile};
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::audit::v1::{FederationChange, Leaf};
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, PutFederation, RecordBundleFetch, Refusal, RemoveFederation,
};
use mintmark_proto::mintmark::state::v1::{EndedFederation, FederatedDomain, Snapshot};
use mintmark_proto::size_limits::{BUNDLE_BYTES_MAX, FEDERATED_BUNDLES_BYTES_MAX};
use mintmark_records::federation::PROBLEM_MAX;
pub use mintmark_records::federation::limit_skipped_keys;
use sha2::{Digest as _, Sha256};

use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::event::{Event, StatePosition};
use crate::core::format::{
    FORMAT_GUARDS, FORMAT_LARGE_BUNDLES, FORMAT_PARTNER_PINS, FORMAT_RELEASE_0_3,
};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::federation::partner_authorities::authority_hashes;

/// Maximum number of federated trust domains.
pub const FEDERATED_DOMAINS_MAX: usize = 500;
/// Maximum size of one bundle before [`FORMAT_LARGE_BUNDLES`].
const EARLIER_BUNDLE_BYTES_MAX: usize = 256 * 1024;
/// Number of most recently ended federations to record.
const ENDED_FEDERATIONS_MAX: usize = 1_000;
/// Maximum length of `managed_by`.
const MANAGER_MAX: usize = 256;

/// A federated trust domain.
#[derive(Debug, Clone, PartialEq)]
pub struct FederatedTrustDomain {
    trust_domain: TrustDomain,
    record: FederatedDomain,
    endpoint: Option<BundleEndpoint>,
    bundle: Option<FederatedBundle>,
}

/// A partner's bundle as stored, and the part of it that workloads receive.
#[derive(Debug, Clone, PartialEq)]
struct FederatedBundle {
    stored: Arc<Bundle>,
    served: Arc<Bundle>,
    unportable_keys: Vec<String>,
}

impl From<Bundle> for FederatedBundle {
    fn from(bundle: Bundle) -> Self {
        let mut served = bundle.clone();
        let removed = served.remove_unportable_keys();
        let stored = Arc::new(bundle);
        let removed: Vec<_> = removed.iter().map(ToString::to_string).collect();
        Self {
            served: if removed.is_empty() {
                Arc::clone(&stored)
            } else {
                Arc::new(served)
            },
            stored,
            unportable_keys: limit_skipped_keys(&removed),
        }
    }
}

impl FederatedTrustDomain {
    /// Parses a record, or returns `None` if it is invalid.
    fn from_record(record: FederatedDomain) -> Option<Self> {
        let trust_domain = TrustDomain::parse(&record.trust_domain).ok()?;
        let endpoint = record.endpoint.as_ref().map(BundleEndpoint::try_from);
        let bundle = match record.bundle.as_slice() {
            [] => None,
            document => Some(
                Bundle::from_document(&trust_domain, document)
                    .ok()?
                    .0
                    .into(),
            ),
        };
        Some(Self {
            endpoint: endpoint.transpose().ok()?,
            trust_domain,
            record,
            bundle,
        })
    }

    /// Returns the name of the trust domain.
    #[must_use]
    pub const fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// Returns the bundle endpoint, or `None` if the bundle is only updated manually.
    #[must_use]
    pub const fn endpoint(&self) -> Option<&BundleEndpoint> {
        self.endpoint.as_ref()
    }

    /// Returns the latest bundle in the form delivered to workloads, if available.
    #[must_use]
    pub fn bundle(&self) -> Option<&Arc<Bundle>> {
        self.bundle.as_ref().map(|bundle| &bundle.served)
    }

    /// Returns the latest bundle, including the keys that workloads do not receive.
    #[must_use]
    pub fn stored_bundle(&self) -> Option<&Arc<Bundle>> {
        self.bundle.as_ref().map(|bundle| &bundle.stored)
    }

    /// Describes the partner's keys that workloads do not receive, each with the reason.
    pub fn dropped_keys(&self) -> impl Iterator<Item = &String> {
        let unportable = self.bundle.iter().flat_map(|one| &one.unportable_keys);
        self.record.skipped_keys.iter().chain(unportable)
    }

    /// Returns true if the stored bundle has a sequence number and the sequence number of `offered` is lower or
    /// missing.
    #[must_use]
    pub fn supersedes(&self, offered: &Bundle) -> bool {
        offered.sequence < self.bundle().and_then(|bundle| bundle.sequence)
    }

    /// Returns true if the partner's own authorities authenticate its endpoint. Only then does it have a pin.
    #[must_use]
    pub fn is_self_authenticating(&self) -> bool {
        self.endpoint_domain() == Some(&self.trust_domain)
    }

    /// Returns the pin of the partner's trust-domain key.
    #[must_use]
    pub fn pin(&self) -> Option<TrustDomainKeyPin> {
        self.record.pin.as_slice().try_into().ok()
    }

    /// Returns the full stored record.
    #[must_use]
    pub const fn record(&self) -> &FederatedDomain {
        &self.record
    }

    /// Returns the trust domain that authenticates the endpoint, or `None` for the `https_web` profile.
    #[must_use]
    pub fn endpoint_domain(&self) -> Option<&TrustDomain> {
        match &self.endpoint.as_ref()?.profile {
            EndpointProfile::HttpsWeb => None,
            EndpointProfile::HttpsSpiffe(id) => Some(id.trust_domain()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct FederatedDomains {
    by_name: BTreeMap<TrustDomain, FederatedTrustDomain>,
    /// When an operator ended each former federation.
    ended: BTreeMap<TrustDomain, Timestamp>,
}

impl FederatedDomains {
    pub(crate) fn records(&self) -> impl Iterator<Item = &FederatedDomain> {
        self.by_name.values().map(FederatedTrustDomain::record)
    }

    pub(crate) fn ended_federations(&self) -> Vec<EndedFederation> {
        let ended = self.ended.iter().map(|(domain, at)| EndedFederation {
            trust_domain: domain.to_string(),
            at_ms: at.unix_millis(),
        });
        ended.collect()
    }

    /// Restores the federations from a snapshot, or returns `None` if they are invalid.
    pub(crate) fn decode(snapshot: &Snapshot) -> Option<Self> {
        let domains = snapshot.federated_domains.iter().cloned();
        let domains = domains.map(|record| {
            let domain = FederatedTrustDomain::from_record(record)?;
            Some((domain.trust_domain.clone(), domain))
        });
        let ended = snapshot.ended_federations.iter().map(|ended| {
            let domain = TrustDomain::parse(&ended.trust_domain).ok()?;
            Some((domain, Timestamp::from_unix_millis(ended.at_ms)))
        });
        Some(Self {
            by_name: domains.collect::<Option<_>>()?,
            ended: ended.collect::<Option<_>>()?,
        })
    }

    fn remember_end(&mut self, domain: TrustDomain, now: Timestamp) {
        self.ended.insert(domain, now);
        while self.ended.len() > ENDED_FEDERATIONS_MAX {
            let oldest = self.ended.iter().min_by_key(|(_, at)| **at);
            let Some(oldest) = oldest.map(|(domain, _)| domain.clone()) else {
                return;
            };
            self.ended.remove(&oldest);
        }
    }

    fn check_condition(&self, domain: &TrustDomain, condition: Condition) -> Decision<()> {
        let known = self.by_name.get(domain);
        let has_endpoint = known.is_some_and(|known| known.endpoint.is_some());
        let has_bundle = known.is_some_and(|known| known.bundle.is_some());
        match condition {
            Condition::NoEndpoint if has_endpoint => Err(CommandRefusal::federation_exists(domain)),
            Condition::Endpoint if !has_endpoint => Err(CommandRefusal::no_federation(domain)),
            Condition::NoBundle if has_bundle => {
                Err(CommandRefusal::federated_bundle_exists(domain))
            }
            Condition::Bundle if !has_bundle => Err(CommandRefusal::no_federated_bundle(domain)),
            Condition::NeverKnown if known.is_some() => {
                Err(CommandRefusal::federation_exists(domain))
            }
            Condition::NeverKnown if self.ended.contains_key(domain) => {
                Err(CommandRefusal::federation_ended(domain))
            }
            _ => Ok(()),
        }
    }

    /// Prevents a manager from changing a federation that it did not create, or from re-creating a federation that an
    /// operator deleted.
    fn check_manager(&self, domain: &TrustDomain, managed_by: &str) -> Decision<()> {
        if managed_by.is_empty() {
            return Ok(());
        }
        if managed_by.len() > MANAGER_MAX {
            return Err(CommandRefusal::invalid("managed_by is too long"));
        }
        match self.by_name.get(domain) {
            Some(known) if known.record.managed_by != managed_by => {
                Err(CommandRefusal::federation_exists(domain))
            }
            None if self.ended.contains_key(domain) => {
                Err(CommandRefusal::federation_ended(domain))
            }
            _ => Ok(()),
        }
    }

    /// Checks the limits on the size of one bundle and of all bundles.
    fn check_bundle_size(&self, domain: &TrustDomain, size: usize, format: u32) -> Decision<()> {
        let most = if format >= FORMAT_LARGE_BUNDLES {
            BUNDLE_BYTES_MAX
        } else {
            EARLIER_BUNDLE_BYTES_MAX
        };
        if size > most {
            return Err(CommandRefusal::federated_bundle_too_large(
                domain, size, most,
            ));
        }
        let others = self.by_name.values();
        let others = others.filter(|other| other.trust_domain != *domain);
        let others: usize = others.map(|other| other.record.bundle.len()).sum();
        if others.saturating_add(size) > FEDERATED_BUNDLES_BYTES_MAX {
            Err(CommandRefusal::federated_bundles_full(
                FEDERATED_BUNDLES_BYTES_MAX,
            ))
        } else {
            Ok(())
        }
    }
}

fn parse_bundle(domain: &TrustDomain, document: &[u8]) -> Decision<Option<FederatedBundle>> {
    if document.is_empty() {
        return Ok(None);
    }
    let bundle = Bundle::from_document(domain, document);
    let (bundle, _) =
        bundle.map_err(|error| CommandRefusal::invalid(format!("bundle: {error}")))?;
    Ok(Some(bundle.into()))
}

impl State {
    fn put_federation(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &PutFederation,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let domain = self.parse_foreign_domain(&body.trust_domain)?;
        let endpoint = body.endpoint.as_ref().map(BundleEndpoint::try_from);
        let endpoint = endpoint.transpose();
        let endpoint = endpoint.map_err(|error| CommandRefusal::invalid(error.full_message()))?;
        self.check_partner_pin(&body.pin)?;
        let domains = &self.federation;
        domains.check_condition(&domain, body.condition())?;
        domains.check_manager(&domain, &body.managed_by)?;
        domains.check_bundle_size(&domain, body.bundle.len(), self.format_version())?;
        let bundle = parse_bundle(&domain, &body.bundle)?;
        let known = domains.by_name.get(&domain).cloned();
        if known.is_none() && domains.by_name.len() >= FEDERATED_DOMAINS_MAX {
            return Err(CommandRefusal::federations_full(FEDERATED_DOMAINS_MAX));
        }
        if known.is_none() && endpoint.is_none() && bundle.is_none() {
            return Err(CommandRefusal::invalid(
                "there is neither an endpoint nor a bundle",
            ));
        }
        let action = match &known {
            Some(_) => "federation.update",
            None => "federation.create",
        };
        let mut next = known.unwrap_or_else(|| FederatedTrustDomain {
            trust_domain: domain.clone(),
            record: FederatedDomain {
                trust_domain: domain.to_string(),
                ..FederatedDomain::default()
            },
            endpoint: None,
            bundle: None,
        });
        next.record.managed_by.clone_from(&body.managed_by);
        next.record.revision = self.next_federation_revision(context, &next);
        if endpoint.is_some() && endpoint != next.endpoint {
            next.endpoint = endpoint;
            next.record.endpoint.clone_from(&body.endpoint);
            next.record.fetched_at_ms = 0;
        }
        // Earlier failures predate this change.
        next.record.problem.clear();
        next.record.failing_since_ms = 0;
        // A custom resource always contains its initial bundle, and resends it whenever its endpoint changes.
        let keeps_newer = !body.managed_by.is_empty() && self.format_version() >= FORMAT_GUARDS;
        let bundle = bundle.filter(|bundle| !(keeps_newer && next.supersedes(&bundle.stored)));
        if !next.is_self_authenticating() {
            next.record.pin.clear();
        } else if bundle.is_some() {
            // The previous pin could bring back the authorities that this bundle replaces.
            next.record.pin.clone_from(&body.pin);
        }
        if bundle.is_some() && next.record.bundle != body.bundle {
            next.bundle = bundle;
            next.record.skipped_keys.clear();
            next.record.bundle.clone_from(&body.bundle);
            next.record.bundle_changed_at_ms = context.now.unix_millis();
            context.emit(Event::FederatedBundleChanged(domain.clone()));
        }
        let leaf = federation_leaf(context, self.format_version(), action, &next, &[]);
        self.federation.ended.remove(&domain);
        self.federation.by_name.insert(domain, next);
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    fn check_partner_pin(&self, pin: &[u8]) -> Decision<()> {
        if !pin.is_empty() {
            self.check_format(FORMAT_PARTNER_PINS)?;
            parse_sha256("pin", pin)?;
        }
        Ok(())
    }

    fn next_federation_revision(
        &self,
        context: &ApplyContext<'_>,
        known: &FederatedTrustDomain,
    ) -> u64 {
        let position = StatePosition {
            epoch: self.epoch(),
            index: context.log_index,
        };
        // Several commands may share an index.
        let least = known.record.revision.saturating_add(1);
        position.to_sequence_number().max(least)
    }

    fn parse_foreign_domain(&self, name: &str) -> Decision<TrustDomain> {
        let domain = TrustDomain::parse(name);
        let domain =
            domain.map_err(|error| CommandRefusal::invalid(format!("trust_domain: {error}")))?;
        if domain == *self.require_trust_domain()? {
            Err(CommandRefusal::invalid(
                "a trust domain does not federate with itself",
            ))
        } else {
            Ok(domain)
        }
    }

    fn remove_federation(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RemoveFederation,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let domain = self.parse_foreign_domain(&body.trust_domain)?;
        self.federation.check_manager(&domain, &body.managed_by)?;
        let is_known = self.federation.by_name.contains_key(&domain);
        if !is_known && !body.even_unknown {
            return Err(CommandRefusal::no_federation(domain));
        }
        let entries = self.entries.federating_with(&domain).count();
        if body.only_unused && entries > 0 {
            return Err(CommandRefusal::federation_in_use(domain, entries));
        }
        if is_known {
            self.federation.by_name.remove(&domain);
            context.emit(Event::FederatedBundleChanged(domain.clone()));
        }
        if body.managed_by.is_empty() {
            self.federation.remember_end(domain.clone(), context.now);
        }
        let leaf = leaf_with_subject(context, "federation.remove", domain.to_string());
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// Appends a leaf only if the bundle or the pin has changed.
    fn record_bundle_fetch(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordBundleFetch,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let domain = self.parse_foreign_domain(&body.trust_domain)?;
        let overtaken = |detail| CommandRefusal::new(Refusal::Stale, detail);
        let known = self.federation.by_name.get(&domain);
        let known = known.filter(|known| self.federation_revision(known) == body.revision);
        let Some(known) = known else {
            return Err(overtaken(
                "an operator has modified the federation in the meantime",
            ));
        };
        let mut next = known.clone();
        let record = &mut next.record;
        if let Some(pin) = &body.pin {
            self.check_partner_pin(pin)?;
            record.pin.clone_from(pin);
        }
        if !body.problem.is_empty() {
            record.problem = body.problem.chars().take(PROBLEM_MAX).collect();
            if record.failing_since_ms == 0 {
                record.failing_since_ms = context.now.unix_millis();
            }
            self.store_fetch_result(context, next, body);
            return Ok(CommandResult::default());
        }
        record.problem.clear();
        record.failing_since_ms = 0;
        record.fetched_at_ms = context.now.unix_millis();
        let has_guards = self.format_version() >= FORMAT_GUARDS;
        if has_guards {
            record.skipped_keys = limit_skipped_keys(&body.skipped_keys);
        }
        if let Some(bundle) = parse_bundle(&domain, &body.bundle)?
            && record.bundle != body.bundle
        {
            let stored = known.stored_bundle().map(Arc::as_ref);
            let freshness = BundleFreshness::compare(stored, &bundle.stored);
            // The proposer gives an unnumbered bundle the stored number, so one without a number lost a race.
            if freshness == BundleFreshness::Older || has_guards && known.supersedes(&bundle.stored)
            {
                return Err(overtaken("a newer bundle is already stored"));
            }
            let size = body.bundle.len();
            self.federation
                .check_bundle_size(&domain, size, self.format_version())?;
            record.bundle.clone_from(&body.bundle);
            record.bundle_changed_at_ms = context.now.unix_millis();
            next.bundle = Some(bundle);
            context.emit(Event::FederatedBundleChanged(domain.clone()));
        }
        self.store_fetch_result(context, next, body);
        Ok(CommandResult::default())
    }

    fn store_fetch_result(
        &mut self,
        context: &mut ApplyContext<'_>,
        next: FederatedTrustDomain,
        body: &RecordBundleFetch,
    ) {
        let is_changed = self
            .federated_domain(&next.trust_domain)
            .is_some_and(|known| {
                known.record.bundle != next.record.bundle || known.pin() != next.pin()
            });
        if is_changed {
            let (format, action) = (self.format_version(), "federation.refresh");
            let leaf = federation_leaf(context, format, action, &next, &body.redirects);
            self.append_leaf(context, leaf);
        }
        self.federation
            .by_name
            .insert(next.trust_domain.clone(), next);
    }
}

fn federation_leaf(
    context: &ApplyContext<'_>,
    format: u32,
    action: &str,
    domain: &FederatedTrustDomain,
    redirects: &[String],
) -> Leaf {
    let endpoint = domain.record.endpoint.clone().unwrap_or_default();
    let bundle = domain.record.bundle.as_slice();
    let change = FederationChange {
        url: endpoint.url,
        endpoint_id: endpoint.spiffe_id,
        sequence: domain.bundle().and_then(|one| one.sequence).unwrap_or(0),
        bundle_sha256: match bundle {
            [] => Vec::new(),
            document => Sha256::digest(document).to_vec(),
        },
        redirects: redirects.to_vec(),
        authority_hashes: match &domain.bundle {
            Some(bundle) if format >= FORMAT_GUARDS => authority_hashes(&bundle.stored),
            _ => Vec::new(),
        },
    };
    Leaf {
        federation: Some(change),
        reason: domain
            .pin()
            .map_or_else(String::new, |pin| format!("pin {}", hex::encode(pin))),
        ..leaf_with_subject(context, action, domain.trust_domain.to_string())
    }
}

/// Read access to other trust domains.
impl State {
    /// Iterates over all federated trust domains, ordered by name.
    pub fn federated_domains(&self) -> impl ExactSizeIterator<Item = &FederatedTrustDomain> {
        self.federation.by_name.values()
    }

    /// Returns the federation with this trust domain.
    #[must_use]
    pub fn federated_domain(&self, domain: &TrustDomain) -> Option<&FederatedTrustDomain> {
        self.federation.by_name.get(domain)
    }

    /// Returns the bundle of a federated trust domain.
    #[must_use]
    pub fn federated_bundle(&self, domain: &TrustDomain) -> Option<&Arc<Bundle>> {
        self.federated_domain(domain)?.bundle()
    }

    /// Returns the bundle document for agents. This is usually the stored document, which avoids serializing it for
    /// each agent.
    #[must_use]
    pub fn federated_bundle_document(&self, domain: &TrustDomain) -> Vec<u8> {
        let known = self.federated_domain(domain);
        known.map_or_else(Vec::new, |known| match &known.bundle {
            Some(bundle) if !bundle.unportable_keys.is_empty() => bundle.served.to_document(),
            _ => known.record.bundle.clone(),
        })
    }

    /// Returns the revision that a fetch is based on. This is the last operator change to either this federation or the
    /// federation that authenticates its endpoint.
    #[must_use]
    pub fn federation_revision(&self, domain: &FederatedTrustDomain) -> u64 {
        let vouching = domain.endpoint_domain();
        let vouching = vouching.and_then(|name| self.federation.by_name.get(name));
        let vouching = vouching.map_or(0, |vouching| vouching.record.revision);
        domain.record.revision.max(vouching)
    }

    /// Returns the entries whose workloads receive this trust domain's bundle.
    pub fn entries_federating_with(
        &self,
        domain: &TrustDomain,
    ) -> impl Iterator<Item = &RegistrationEntry> {
        self.entries.federating_with(domain)
    }
}
