//! Resolves an SVID's subject from replicated state, never from the request. `apply()` decides whether the subject may
//! have an SVID.
//!
//! A request refers to an entry, agent or server by its key in the state. The SPIFFE ID, TTL and DNS names are all read
//! from the state at a single revision, which is recorded in the intent. The only exception is an SVID minted by an
//! administrator, where the request supplies the SPIFFE ID and the intent is marked accordingly.

use std::time::Duration;

use mintmark_governance::operator::OperatorId;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, FixedClaims, FixedSubject, KeyType, RegistrationEntry};
use mintmark_identity::key_manager::is_ml_dsa_key;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::{Serial, VerifiedCsr};
use mintmark_identity::validity::{TtlPolicy, Validity};
use mintmark_proto::mintmark::raft::v1::intent;
use mintmark_proto::mintmark::state::v1::Settings;

use super::IssueError;
use mintmark_state::{
    DELEGATED_TOKEN_TTL_MAX, EXCHANGED_SVID_TTL_MAX, OPERATOR_SVID_TTL, ScheduledPod, State,
};

/// The minimum validity that Kubernetes accepts for a pod certificate, including the backdating.
pub const POD_SVID_TTL_MIN: Duration = Duration::from_hours(1);

/// The subject that a request refers to.
#[derive(Debug, Clone)]
pub enum SvidSubject {
    /// A registration entry, requested by an agent.
    Entry {
        id: EntryId,
        /// The revision that the agent has seen, if its protocol reports one.
        revision: Option<u64>,
        agent: SpiffeId,
        /// The person for whom the workload wants to act.
        on_behalf_of: Option<SpiffeId>,
    },
    Agent {
        id: SpiffeId,
        /// Serial number of the SVID that the agent presented. `None` for attestation and resumption.
        presented_serial: Option<Serial>,
    },
    /// This server's API identity.
    Server {
        node_id: u64,
        /// From the server's configuration.
        dns_names: Vec<String>,
    },
    /// An operator who is signed in.
    Operator {
        id: OperatorId,
        /// Expiry of the presented credential. Other sessions with the same ID may expire later.
        session_expires_at: Timestamp,
    },
    /// The holder of a third-party token that was just exchanged.
    ExchangedToken {
        /// SHA-256 of the exchanged token.
        token_sha256: [u8; 32],
    },
    /// A pod, as reported by Kubernetes, whose SVID is requested by its kubelet.
    Pod {
        pod: ScheduledPod,
        /// The maximum TTL that the pod accepts.
        ttl_max: Duration,
    },
    ProxiedPod(Box<ProxiedPod>),
    /// An identity specified by an administrator.
    Mint {
        spiffe_id: SpiffeId,
        /// Overrides the default TTL.
        ttl: Option<Duration>,
        dns_names: Vec<String>,
    },
}

/// A pod, as reported by Kubernetes, whose SVID is requested by a mesh proxy.
#[derive(Debug, Clone)]
pub struct ProxiedPod {
    pub pod: ScheduledPod,
    /// Selects among the pod's entries.
    pub spiffe_id: SpiffeId,
    /// The maximum TTL that the proxy accepts.
    pub ttl_max: Duration,
}

impl ProxiedPod {
    /// Returns the pod's entry for this identity. If several entries match, returns the entry that an agent would list
    /// first.
    #[must_use]
    pub fn entry<'a>(&self, state: &'a State, now: Timestamp) -> Option<&'a RegistrationEntry> {
        let entries = state.entries_for_pod(&self.pod, now);
        let entries = entries.filter(|entry| entry.spiffe_id == self.spiffe_id);
        entries.min_by_key(|entry| (entry.created_at, &entry.id))
    }
}

/// The kind of SVID, which determines its TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SvidForm {
    X509,
    Jwt,
}

/// A subject with all the fields of its SVID.
#[derive(Debug, Clone)]
pub(super) struct ResolvedSubject {
    pub spiffe_id: SpiffeId,
    /// The validity, before it is capped at the authority's expiry.
    pub validity: Validity,
    /// DNS names of the certificate.
    pub dns_names: Vec<String>,
    /// The subject as recorded in the intent.
    pub subject: intent::Subject,
    /// The requesting agent, for entry subjects.
    pub requesting_agent: String,
    /// The user on whose behalf the workload acts. This user becomes the token's subject.
    pub on_behalf_of: Option<SpiffeId>,
    /// Whether a token carries a `jti`.
    pub include_jti: bool,
    /// `hint` of the entry.
    pub hint: String,
    /// `None` if the subject has no entry.
    pub key_type: Option<KeyType>,
    pub require_post_quantum: bool,
    pub jwt_claims: FixedClaims,
    pub x509_subject: FixedSubject,
}

impl SvidSubject {
    /// Looks up the subject in the state.
    ///
    /// # Errors
    /// Fails if it does not exist.
    pub(super) fn resolve(
        &self,
        state: &State,
        form: SvidForm,
        now: Timestamp,
    ) -> Result<ResolvedSubject, IssueError> {
        let policy = ttl_policy(state.settings().ok_or(IssueError::NotReady)?);
        let ttl_for = |requested: Option<Duration>| match form {
            SvidForm::X509 => policy.x509_svid_ttl_for(requested),
            SvidForm::Jwt => policy.jwt_svid_ttl_for(requested),
        };
        let ttl_of = |entry: &RegistrationEntry| match form {
            SvidForm::X509 => policy.x509_svid_ttl_for(entry.x509_svid_ttl),
            SvidForm::Jwt => policy.jwt_svid_ttl_for(entry.jwt_svid_ttl),
        };
        match self {
            Self::Entry {
                id,
                revision,
                agent,
                on_behalf_of,
            } => {
                let entry = state
                    .entry(id)
                    .ok_or_else(|| IssueError::NoEntry(id.clone()))?;
                if revision.is_some_and(|seen| seen > entry.revision) {
                    return Err(IssueError::ServerBehindCaller);
                }
                let validity = Validity::issued_at(now, ttl_of(entry));
                let resolved = ResolvedSubject::of_entry(entry, agent, validity, now);
                Ok(match on_behalf_of {
                    Some(person) => resolved.acting_for(person, state, now),
                    None => resolved,
                })
            }
            Self::Agent {
                id,
                presented_serial: serial,
            } => {
                let validity = Validity::issued_at(now, policy.agent_svid);
                Ok(ResolvedSubject::of_agent(id, *serial, state, validity))
            }
            Self::Server { node_id, dns_names } => {
                let id = SpiffeId::server_id(state.trust_domain().ok_or(IssueError::NotReady)?);
                let validity = Validity::issued_at(now, policy.x509_svid);
                Ok(ResolvedSubject::of_server(id, *node_id, validity).with_dns_names(dns_names))
            }
            Self::Operator {
                id,
                session_expires_at,
            } => {
                let ttl = policy.x509_svid_ttl_for(Some(OPERATOR_SVID_TTL));
                let end = session_expires_at.floor_to_second();
                let validity = Validity::issued_at(now, ttl).capped_at(end);
                ResolvedSubject::of_operator(id, state, validity)
            }
            Self::ExchangedToken { token_sha256 } => {
                let entry = state.entry_of_spent_token(token_sha256);
                let entry = entry.ok_or(IssueError::TokenExchangeEntryGone)?;
                let ttl = ttl_of(entry).min(EXCHANGED_SVID_TTL_MAX);
                Ok(ResolvedSubject::of_token(entry, token_sha256, ttl, now))
            }
            Self::Pod { pod, ttl_max } => {
                let entry = state.entry_for_pod(pod, now);
                let entry = entry.ok_or(IssueError::NoPodEntry)?;
                let validity = Validity::issued_at(now, ttl_of(entry));
                let end = validity.not_before.saturating_add(*ttl_max);
                ResolvedSubject::for_kubelet(entry, pod, validity.capped_at(end), now)
            }
            Self::ProxiedPod(proxied) => {
                let entry = proxied.entry(state, now).ok_or(IssueError::NoPodEntry)?;
                let (pod, ttl) = (&proxied.pod, ttl_of(entry).min(proxied.ttl_max));
                let validity = Validity::issued_at(now, ttl);
                Ok(ResolvedSubject::of_pod(entry, pod, true, validity, now))
            }
            Self::Mint {
                spiffe_id,
                ttl,
                dns_names,
            } => {
                let subject = intent::Subject::AdminMint(intent::AdminMint {});
                let validity = Validity::issued_at(now, ttl_for(*ttl));
                let resolved = ResolvedSubject::new(spiffe_id.clone(), validity, subject);
                Ok(resolved.with_dns_names(dns_names))
            }
        }
    }
}

impl ResolvedSubject {
    /// Checks the CSR against the entry. `apply()` rejects the intent if the entry changes afterwards.
    pub(super) fn check_key(&self, csr: &VerifiedCsr) -> Result<(), IssueError> {
        if self.require_post_quantum && matches!(self.subject, intent::Subject::Pod(_)) {
            return Err(IssueError::RequirementNotEnforceable);
        }
        let is_agent = matches!(self.subject, intent::Subject::Agent(_));
        if self.require_post_quantum && is_agent && !is_ml_dsa_key(csr.public_key_spki()) {
            return Err(IssueError::ClassicalAgentKey);
        }
        match self.key_type {
            Some(key_type) if !key_type.accepts(csr.key_type()) => {
                Err(IssueError::WrongKeyType(key_type))
            }
            _ => Ok(()),
        }
    }

    fn of_agent(
        id: &SpiffeId,
        presented_serial: Option<Serial>,
        state: &State,
        validity: Validity,
    ) -> Self {
        let presented_serial = presented_serial.map(|serial| serial.as_bytes().to_vec());
        let subject = intent::AgentSubject {
            agent_id: id.to_string(),
            presented_serial: presented_serial.unwrap_or_default(),
        };
        Self {
            require_post_quantum: state.requires_post_quantum(),
            ..Self::new(id.clone(), validity, intent::Subject::Agent(subject))
        }
    }

    fn of_server(id: SpiffeId, node_id: u64, validity: Validity) -> Self {
        let subject = intent::Subject::Server(intent::ServerSubject { node_id });
        Self::new(id, validity, subject)
    }

    fn of_token(entry: &RegistrationEntry, hash: &[u8], ttl: Duration, now: Timestamp) -> Self {
        let token_sha256 = hash.to_vec();
        let subject = intent::Subject::Token(intent::TokenSubject { token_sha256 });
        Self::without_agent(entry, subject, Validity::issued_at(now, ttl), now)
    }

    /// An operator's SVID does not outlive the session.
    fn of_operator(id: &OperatorId, state: &State, validity: Validity) -> Result<Self, IssueError> {
        let domain = state.trust_domain().ok_or(IssueError::NotReady)?;
        let operator = state.operator(id).ok_or(IssueError::NotReady)?;
        let end = operator.session_until.floor_to_second();
        let subject = intent::OperatorSubject { id: id.to_string() };
        Ok(Self::new(
            SpiffeId::operator_id(domain, id),
            validity.capped_at(end),
            intent::Subject::Operator(subject),
        ))
    }

    /// Resolves an entry that is not served by an agent. Its tokens are never cached for reuse, so each token has a
    /// `jti`.
    fn without_agent(
        entry: &RegistrationEntry,
        subject: intent::Subject,
        validity: Validity,
        now: Timestamp,
    ) -> Self {
        // An expired entry is left for `apply()` to reject, so that an audit event is recorded.
        let end = entry.expires_at.filter(|end| now < *end);
        let validity = end.map_or(validity, |end| validity.capped_at(end.floor_to_second()));
        Self {
            dns_names: entry.dns_names.clone(),
            include_jti: true,
            hint: entry.hint.clone(),
            key_type: Some(entry.key_type),
            require_post_quantum: entry.require_post_quantum,
            jwt_claims: entry.jwt_claims.clone(),
            x509_subject: entry.subject.clone(),
            ..Self::new(entry.spiffe_id.clone(), validity, subject)
        }
    }

    fn of_pod(
        entry: &RegistrationEntry,
        pod: &ScheduledPod,
        for_proxy: bool,
        validity: Validity,
        now: Timestamp,
    ) -> Self {
        let node_selectors = pod.node_selectors.iter().map(ToString::to_string);
        let subject = intent::Subject::Pod(intent::PodSubject {
            entry_id: entry.id.to_string(),
            entry_revision: entry.revision,
            node_selectors: node_selectors.collect(),
            for_proxy,
        });
        Self {
            requesting_agent: pod.agent_id.to_string(),
            ..Self::without_agent(entry, subject, validity, now)
        }
    }

    fn for_kubelet(
        entry: &RegistrationEntry,
        pod: &ScheduledPod,
        validity: Validity,
        now: Timestamp,
    ) -> Result<Self, IssueError> {
        let resolved = Self::of_pod(entry, pod, false, validity, now);
        let ttl = resolved.validity.lifetime();
        if ttl < POD_SVID_TTL_MIN {
            let id = entry.id.clone();
            return Err(IssueError::PodTtlTooShort { id, ttl });
        }
        Ok(resolved)
    }

    /// Resolves an entry. The SVID does not outlive it.
    fn of_entry(
        entry: &RegistrationEntry,
        agent: &SpiffeId,
        validity: Validity,
        now: Timestamp,
    ) -> Self {
        let subject = intent::EntrySubject {
            id: entry.id.to_string(),
            revision: entry.revision,
        };
        let subject = intent::Subject::Entry(subject);
        Self {
            requesting_agent: agent.to_string(),
            include_jti: entry.jwt_svid_include_jti,
            ..Self::without_agent(entry, subject, validity, now)
        }
    }

    /// Converts the subject for use in a delegated token. Delegated tokens are never cached, so each token has a `jti`.
    fn acting_for(self, person: &SpiffeId, state: &State, now: Timestamp) -> Self {
        let latest = now.saturating_add(DELEGATED_TOKEN_TTL_MAX);
        let operator = person.operator().and_then(|id| state.operator(&id));
        // If the user is not signed in, `apply()` rejects the delegation and records an audit event.
        let session = operator.map(|operator| operator.session_until);
        let end = session.filter(|end| now < *end).unwrap_or(latest);
        Self {
            validity: self.validity.capped_at(latest.min(end).floor_to_second()),
            on_behalf_of: Some(person.clone()),
            // Relying parties would attribute the workload's claims to the user.
            jwt_claims: FixedClaims::default(),
            include_jti: true,
            ..self
        }
    }

    /// Returns a token's subject, and its actor if it is delegated.
    #[must_use]
    pub fn token_subject_and_actor(&self) -> (SpiffeId, Option<SpiffeId>) {
        let own = self.spiffe_id.clone();
        match self.on_behalf_of.clone() {
            Some(person) => (person, Some(own)),
            None => (own, None),
        }
    }

    fn with_dns_names(self, dns_names: &[String]) -> Self {
        let dns_names = dns_names.to_vec();
        Self { dns_names, ..self }
    }

    fn new(spiffe_id: SpiffeId, validity: Validity, subject: intent::Subject) -> Self {
        Self {
            spiffe_id,
            validity,
            dns_names: Vec::new(),
            subject,
            requesting_agent: String::new(),
            on_behalf_of: None,
            include_jti: false,
            hint: String::new(),
            key_type: None,
            require_post_quantum: false,
            jwt_claims: FixedClaims::default(),
            x509_subject: FixedSubject::default(),
        }
    }
}

/// Returns the TTLs from the cluster's settings.
#[must_use]
fn ttl_policy(settings: &Settings) -> TtlPolicy {
    TtlPolicy {
        ca: Duration::from_secs(settings.ca_ttl_seconds),
        x509_svid: Duration::from_secs(settings.x509_svid_ttl_seconds),
        jwt_svid: Duration::from_secs(settings.jwt_svid_ttl_seconds),
        agent_svid: Duration::from_secs(settings.agent_svid_ttl_seconds),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_state::testing::{TestCluster, entry, operator_path, test_spiffe_id};

    use super::*;

    #[test]
    fn a_delegated_token_omits_the_claims_of_the_workload() {
        let cluster = TestCluster::with_authorities();
        let mut web =
            RegistrationEntry::try_from(&entry("web", "/node", "/web", &["unix:uid:1"])).unwrap();
        web.jwt_claims = r#"{"team":"a"}"#.parse().unwrap();
        let now = cluster.timestamp();
        let validity = Validity::issued_at(now, Duration::from_secs(300));
        let own = ResolvedSubject::of_entry(&web, &web.parent_id, validity, now);
        assert_eq!(own.jwt_claims, web.jwt_claims);
        let delegated = own.acting_for(&test_spiffe_id(&operator_path(1)), &cluster.state, now);
        assert!(delegated.jwt_claims.is_empty());
    }
}
