//! The programs that use identities, and the credentials that each would use now.
//!
//! A consumer reacts to messages and errors as its real counterpart does. The guarantees are checked against these
//! credentials, never against the agent's state.

pub mod broker;
pub mod envoy;
pub mod files;
mod tmpfs;

use std::fmt;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::Certificate;
use mintmark_workload_api::client::x509::X509Update;

use super::federation::FOREIGN_ROOT;
use super::server::TRUST_DOMAIN;
use super::world::SharedWorld;

/// The delay before a consumer reopens a stream.
pub const RETRY_DELAY: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConsumerKind {
    WorkloadApi,
    /// One SDS stream for each resource.
    Envoy(envoy::Resource),
    Broker,
    Files,
    SecretStream,
}

impl ConsumerKind {
    pub fn needs_svid(self) -> bool {
        matches!(
            self,
            Self::WorkloadApi
                | Self::Broker
                | Self::Files
                | Self::Envoy(envoy::Resource::Certificate)
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConsumerId {
    pub machine: String,
    pub user: u32,
    pub kind: ConsumerKind,
}

impl ConsumerId {
    /// Returns the path of the user's first entry.
    pub fn first_path(&self) -> String {
        format!("/{}/user-{}", self.machine, self.user)
    }
}

impl fmt::Display for ConsumerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} of user {} on {}",
            self.kind, self.user, self.machine
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credential {
    Svid {
        path: String,
        not_after: Timestamp,
        /// The ID of the authority that signed it.
        issuer: String,
    },
    /// Trust in the X.509 authority with this ID.
    Authority(String),
    /// Trust in the foreign domain's root.
    ForeignRoot,
    Secret,
}

impl Credential {
    /// Returns `None` for a certificate that no peer in the trust domain would accept, such as a placeholder.
    pub fn from_leaf(der: &[u8]) -> Option<Self> {
        let content = Certificate::parse(der).ok()?.content;
        let id = content.names.uris.first()?.strip_prefix("spiffe://")?;
        Some(Self::Svid {
            path: id.strip_prefix(TRUST_DOMAIN)?.to_owned(),
            not_after: content.validity.not_after,
            issuer: hex::encode(content.authority_key_id.as_ref()?),
        })
    }

    pub fn from_anchor(der: &[u8]) -> Option<Self> {
        if der == FOREIGN_ROOT.as_slice() {
            return Some(Self::ForeignRoot);
        }
        let id = Certificate::parse(der).ok()?.content.subject_key_id?;
        Some(Self::Authority(hex::encode(id)))
    }

    pub fn from_update(update: &X509Update) -> Vec<Self> {
        let svids = update
            .identities
            .iter()
            .filter_map(|one| Self::from_leaf(one.chain.first()?));
        let own = update.identities.first().map(|one| &one.bundle);
        let anchors = own.into_iter().chain(update.federated.values()).flatten();
        svids
            .chain(anchors.filter_map(|der| Self::from_anchor(der)))
            .collect()
    }

    pub fn expiry(&self) -> Option<Timestamp> {
        match self {
            Self::Svid { not_after, .. } => Some(*not_after),
            _ => None,
        }
    }

    /// Returns a name that survives renewals and does not depend on key material.
    pub fn name(&self) -> &str {
        match self {
            Self::Svid { path, .. } => path,
            Self::Authority(_) => "an authority",
            Self::ForeignRoot => "the foreign root",
            Self::Secret => "the secret",
        }
    }
}

/// A consumer's credentials from one point in time on.
#[derive(Debug, Clone)]
pub struct Delivery {
    pub consumer: ConsumerId,
    pub credentials: Vec<Credential>,
    /// Whether the consumer had nothing before.
    pub is_first: bool,
}

/// Reports a running consumer's credentials to the oracle.
#[derive(Clone)]
pub struct Consumer {
    world: SharedWorld,
    id: ConsumerId,
}

impl Consumer {
    pub fn start(world: &SharedWorld, machine: &str, user: u32, kind: ConsumerKind) -> Self {
        let id = ConsumerId {
            machine: machine.to_owned(),
            user,
            kind,
        };
        world.lock().oracle.consumers.insert(id.clone(), Vec::new());
        Self {
            world: world.clone(),
            id,
        }
    }

    /// Replaces all credentials. An empty list records a denial.
    pub fn hold(&self, mut credentials: Vec<Credential>) {
        let (at, consumer) = (self.world.time.elapsed(), self.id.clone());
        let mut world = self.world.lock();
        for credential in &mut credentials {
            if let Credential::Svid { issuer: id, .. } | Credential::Authority(id) = credential {
                world.oracle.resolve_authority(id);
            }
        }
        let before = world
            .oracle
            .consumers
            .insert(consumer.clone(), credentials.clone());
        let names: Vec<&str> = credentials.iter().map(Credential::name).collect();
        if !before
            .iter()
            .flatten()
            .map(Credential::name)
            .eq(names.iter().copied())
        {
            world
                .trace
                .add(at, &consumer.to_string(), &format!("holds {names:?}"));
        }
        world.oracle.deliveries.push(Delivery {
            is_first: before.is_none_or(|held| held.is_empty()),
            consumer,
            credentials,
        });
    }
}
