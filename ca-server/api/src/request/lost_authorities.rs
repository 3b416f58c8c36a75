//! Readmits authorities that were lost in a restore, using a signed statement as evidence.
//!
//! Each agent stores the last statement that it received while it was still accepted by the servers. If the cluster is
//! restored from a backup that predates the last active authority, the agent presents this statement. The key that
//! signed the statement is in the backup.
//!
//! A statement is accepted only if the trust-domain key signed it for this trust domain and cluster. All statements are
//! rejected if that key may be compromised. The size, and whether the statement contains anything new, are checked
//! before the signature. `mintmark_state::lost_authorities` decides which authorities are readmitted, and
//! `unrecorded_agent_svid` readmits the agents.

use mintmark_access::proposer::Proposer;
use mintmark_identity::bundle::document::DOCUMENT_KEYS_MAX;
use mintmark_identity::statement::{StatementSignatures, verify_trust_statement};
use mintmark_proto::mintmark::agent::v1::{GetStatementResponse, Statement};
use mintmark_proto::mintmark::raft::v1::{AdoptAuthorities, command};
use mintmark_proto::size_limits::STATEMENT_BYTES_MAX;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_signer::authority::statement::trust_domain_pin;
use mintmark_state::{FORMAT_RELEASE_0_3, State};
use prost::Message as _;

use super::RequestGuard;

/// Maximum number of authorities considered per request.
const AUTHORITIES_MAX: usize = 64;

/// The values that a presented statement is verified against.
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

    /// Verifies that the statement is about this cluster and signed by its trust-domain key.
    fn verifies(
        &self,
        presented_statement: &GetStatementResponse,
        statement: &Statement,
    ) -> Result<(), String> {
        if statement.cluster_id != self.cluster_id || statement.trust_domain != self.trust_domain {
            return Err("it belongs to another cluster".to_owned());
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

/// Counts a statement's authorities without allocating. An empty one grows over a hundredfold when it is decoded.
#[derive(prost::Message)]
struct AuthorityCount {
    #[prost(message, repeated, tag = "9")]
    authorities: Vec<()>,
}

fn has_sane_size(presented_statement: &GetStatementResponse) -> bool {
    presented_statement.encoded_len() <= STATEMENT_BYTES_MAX
        && AuthorityCount::decode(presented_statement.statement.as_slice())
            .is_ok_and(|count| count.authorities.len() <= DOCUMENT_KEYS_MAX)
}

impl RequestGuard {
    /// Returns the presented statement if it is signed by the trust-domain key. `has_new_information` runs first, to
    /// skip signature verification in the common case where the statement contains nothing new.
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
                tracing::info!(
                    reason,
                    "cannot verify the statement that an agent presented"
                );
                None
            }
        }
    }

    /// Returns the unknown authorities listed in a verified statement, if it dates from a period that was lost from
    /// this state.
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

    /// Adds a statement's lost authorities back to the bundle, so that the SVIDs they signed remain valid until they
    /// expire.
    pub async fn readmit_authorities(&self, presented_statement: Option<&GetStatementResponse>) {
        let mut vouched = self.authorities_to_readmit(presented_statement);
        if vouched.authorities.is_empty() {
            return;
        }
        let now = self.host.clock.now();
        vouched.authorities = self.consensus.read(|state| {
            let is_restored =
                state.format_version() >= FORMAT_RELEASE_0_3 && state.is_epoch_recent(now);
            let lost = is_restored.then(|| state.lost_authorities(&vouched.authorities, now));
            lost.unwrap_or_default()
        });
        let count = vouched.authorities.len();
        if count == 0 {
            return;
        }
        let by_server = Proposer::server(self.consensus.node_id());
        let body = command::Body::AdoptAuthorities(vouched);
        match self.propose(by_server, body, None).await {
            Ok(_) => tracing::info!(count, "recovered authorities that the restore had lost"),
            // Another agent may have just presented the same statement.
            Err(error) => tracing::debug!(%error, "cannot recover the lost authorities"),
        }
    }
}
