//! The `broker` section of the agent's configuration.
//!
//! The broker socket is only created if this section is present. Anything not explicitly listed is denied.

use std::{collections::BTreeSet, path::PathBuf};

use mintmark_identity::{scope::Scope, spiffe_id::SpiffeId, trust_domain::TrustDomain};
use serde::Deserialize;

use super::checked::FaultCollector;
use crate::broker_api::{
    permissions::{BrokerOptions, BrokerPermission},
    reference::ReferenceKind,
};

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawBroker {
    pub socket_path: Option<PathBuf>,
    pub clients: Vec<RawBrokerClient>,
}

/// A broker and the workloads that it may represent.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawBrokerClient {
    pub spiffe_id: String,
    /// Path prefixes of the workloads' SPIFFE IDs.
    pub workloads: Vec<String>,
    pub references: Vec<ReferenceKind>,
}

impl RawBroker {
    pub(super) fn check(
        self,
        trust_domain: Option<&TrustDomain>,
        faults: &mut FaultCollector,
    ) -> BrokerOptions {
        let socket_path = faults.path("broker.socket_path", self.socket_path.as_ref());
        if self.clients.is_empty() {
            faults.add(
                "broker.clients",
                "list at least one broker, or remove the section",
            );
        }
        let mut known = BTreeSet::new();
        let mut brokers = Vec::new();
        for client in self.clients {
            match client.check(trust_domain) {
                Ok(broker) if known.insert(broker.spiffe_id.clone()) => brokers.push(broker),
                Ok(broker) => {
                    let problem = format!("{} is listed twice", broker.spiffe_id);
                    faults.add("broker.clients", &problem);
                }
                Err(problem) => faults.add("broker.clients", &problem),
            }
        }
        BrokerOptions {
            socket_path,
            brokers,
        }
    }
}

impl RawBrokerClient {
    fn check(self, trust_domain: Option<&TrustDomain>) -> Result<BrokerPermission, String> {
        let id = self.spiffe_id;
        let spiffe_id = SpiffeId::parse(&id).map_err(|error| format!("{id:?}: {error}"))?;
        if !spiffe_id.has_path() || trust_domain.is_some_and(|own| !spiffe_id.is_member_of(own)) {
            return Err(format!(
                "{id}: a broker must be a workload in the agent's own trust domain"
            ));
        }
        let scopes = self.workloads.iter().map(|scope| {
            Scope::parse(scope).map_err(|error| format!("{id}: workloads: {scope:?}: {error}"))
        });
        let workloads = scopes.collect::<Result<Vec<_>, _>>()?;
        if workloads.is_empty() {
            return Err(format!(
                "{id}: workloads: specify at least one path, or \"/\" for all"
            ));
        }
        let references: BTreeSet<ReferenceKind> = self.references.into_iter().collect();
        if references.is_empty() {
            return Err(format!(
                "{id}: references: specify \"process\", \"pod\" or both"
            ));
        }
        Ok(BrokerPermission {
            spiffe_id,
            workload_scopes: workloads,
            references,
        })
    }
}
