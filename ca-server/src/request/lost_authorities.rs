//! Readmits authorities that a restored state has lost, if a signed statement names them.
//!
//! An agent keeps the last statement that it got while servers accepted it. After a restore from a backup that is older
//! than the authority that signed last, it shows this statement: the backup has the key that signed it.
//!
//! Always: nothing is believed that the trust-domain key did not sign, for this trust domain and cluster; sizes and what
//! the state knows already come before a signature is looked at; a key that somebody else may have vouches for nothing.
//!
//! Not here: which authorities come back (`state::lost_authorities`), and the agents themselves (`unrecorded_agent_svid`).

use mintmark_identity::statement::{StatementSignatures, verify_trust_statement};
use mintmark_proto::mintmark::agent::v1::{GetStatementResponse, Statement};
use mintmark_proto::mintmark::raft::v1::{Actor, AdoptAuthorities, command};
use mintmark_runtime::error_text::describe_with_causes;
use prost::Message as _;

use super::RequestGuard;
use crate::authority::statement::trust_domain_pin;
use crate::state::{FORMAT_WITHDRAWALS, State};

/// The largest statement that is looked at. Ours have a few authorities of some kilobytes each.
const STATEMENT_MAX: usize = 512 * 1024;
/// Most authorities that are looked at in one request.
const AUTHORITIES_MAX: usize = 64;
/// The longest signature or certificate with it.
const SIGNATURE_OR_CERTIFICATE_BYTES_MAX: usize = 32 * 1024;

/// What the state has to say about a statement that somebody shows.
struct ClusterIdentity {
    trust_domain_key: Vec<u8>,
    cluster_id: Vec<u8>,
    trust_domain: String,
}

impl ClusterIdentity {
    fn of(state: &State) -> Option<Self> {
        if state.may_trust_domain_key_be_exposed() {
            return None;
        }
        Some(Self {
            trust_domain_key: state.trust_domain_key()?.certificate.clone(),
            cluster_id: state.cluster_id()?.to_vec(),
            trust_domain: state.trust_domain()?.to_string(),
        })
    }

    /// Whether our trust-domain key signed this about our cluster.
    fn verifies(
        &self,
        presented_statement: &GetStatementResponse,
        statement: &Statement,
    ) -> Result<(), String> {
        if statement.cluster_id != self.cluster_id || statement.trust_domain != self.trust_domain {
            return Err("it is about another cluster".to_owned());
        }
        let signatures = StatementSignatures {
            native: presented_statement.native_signature.clone(),
            alternative: presented_statement.alternative_signature.clone(),
        };
        let pin = trust_domain_pin(&self.trust_domain_key)
            .map_err(|error| describe_with_causes(&error))?;
        let certificate = &presented_statement.trust_domain_key_certificate;
        verify_trust_statement(
            &pin,
            certificate,
            &presented_statement.statement,
            &signatures,
        )
        .map(drop)
        .map_err(|error| describe_with_causes(&error))
    }
}

fn has_sane_size(presented_statement: &GetStatementResponse) -> bool {
    let parts = [
        &presented_statement.native_signature,
        &presented_statement.alternative_signature,
        &presented_statement.trust_domain_key_certificate,
    ];
    presented_statement.statement.len() <= STATEMENT_MAX
        && parts
            .iter()
            .all(|part| part.len() <= SIGNATURE_OR_CERTIFICATE_BYTES_MAX)
}

impl RequestGuard {
    /// What a statement that somebody shows says, if our trust-domain key signed it. `has_new_information` tells first whether this
    /// state could learn from it: most who show one know nothing new, and cost no look at a signature.
    pub fn verify_trust_statement(
        &self,
        presented_statement: Option<&GetStatementResponse>,
        has_new_information: impl FnOnce(&mut Statement, &State) -> bool,
    ) -> Option<Statement> {
        let presented_statement =
            presented_statement.filter(|presented_statement| has_sane_size(presented_statement))?;
        let mut statement = Statement::decode(presented_statement.statement.as_slice()).ok()?;
        statement.authorities.truncate(AUTHORITIES_MAX);
        let own = self.consensus.read(|state| {
            let own = ClusterIdentity::of(state);
            own.filter(|_| has_new_information(&mut statement, state))
        });
        match own?.verifies(presented_statement, &statement) {
            Ok(()) => Some(statement),
            Err(reason) => {
                tracing::info!(reason, "a statement that an agent shows is not believed");
                None
            }
        }
    }

    /// What a statement from a time that this state lacks tells of it: authorities that are unknown here, although the
    /// trust-domain key vouches for them.
    #[must_use]
    pub fn authorities_to_readmit(
        &self,
        presented_statement: Option<&GetStatementResponse>,
    ) -> AdoptAuthorities {
        let statement = self.verify_trust_statement(presented_statement, |statement, state| {
            let named = &mut statement.authorities;
            named.retain(|one| state.authority(&one.id).is_none());
            !named.is_empty() && state.may_have_lost_bundle(statement.sequence)
        });
        let mut vouched =
            statement.map_or_else(AdoptAuthorities::default, |statement| AdoptAuthorities {
                authorities: statement.authorities,
                bundle_sequence: statement.sequence,
            });
        if !vouched.authorities.is_empty() {
            self.consensus.read(|state| {
                vouched
                    .authorities
                    .retain(|one| state.may_readmit_authority(one))
            });
        }
        vouched
    }

    /// Takes the authorities of a statement back into the bundle that a restore has lost. Workloads whose SVIDs they signed
    /// are believed on, until these expire.
    pub async fn readmit_authorities(&self, presented_statement: Option<&GetStatementResponse>) {
        let mut vouched = self.authorities_to_readmit(presented_statement);
        if vouched.authorities.is_empty() {
            return;
        }
        let now = self.host.clock.now();
        vouched.authorities = self.consensus.read(|state| {
            let is_restored =
                state.format_version() >= FORMAT_WITHDRAWALS && state.is_epoch_recent(now);
            let lost = is_restored.then(|| state.lost_authorities(&vouched.authorities, now));
            lost.unwrap_or_default()
        });
        let count = vouched.authorities.len();
        if count == 0 {
            return;
        }
        let by_server = Actor::server(self.consensus.node_id());
        let body = command::Body::AdoptAuthorities(vouched);
        match self.propose(by_server, body, None).await {
            Ok(_) => tracing::info!(count, "authorities were taken back after the restore"),
            // Another agent may have shown the same a moment ago.
            Err(error) => tracing::debug!(%error, "no authority is taken back"),
        }
    }
}
