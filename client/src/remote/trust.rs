//! Authenticates the servers of a cluster that is identified by the pin of its trust domain key.
//!
//! A bundle is accepted only if it is signed by the pinned key (`mintmark_identity::statement`) and is not older than
//! any previously seen bundle.

use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::tls::unverified_client::unverified_client_config;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::statement::{self, StatementError, VerifiedStatement};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::grpc::{DialTarget, create_channel};
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_runtime::tls::with_operator_priority;
use tonic::transport::Channel;

use super::contexts::{ContextName, Contexts, SavedTrust};
use super::{StoredContext, no_answer};
use crate::BoxFuture;
use crate::connect::channel_options;
use crate::failover::StaggeredProbes;
use crate::failure::Failure;

/// How long a bundle is cached, which bounds how long a revoked authority remains trusted.
const BUNDLE_CACHE_TTL: Duration = Duration::from_secs(5 * 60);

/// Parses a pin from 64 hexadecimal digits.
pub fn parse_pin(text: &str) -> Result<TrustDomainKeyPin, String> {
    let mut pin = [0; 32];
    let decoded = hex::decode_to_slice(text, &mut pin);
    decoded
        .map(|()| pin)
        .map_err(|_| "it is not 64 hexadecimal digits".to_owned())
}

/// The servers to query, and the pin used to verify their responses.
pub struct BundleStatementRequest<'a> {
    /// API addresses of the servers.
    pub servers: &'a [Address],
    pub trust_domain: &'a TrustDomain,
    /// Hash of the trust domain key.
    pub pin: TrustDomainKeyPin,
    /// Statements older than this are rejected.
    pub min_position: (u64, u64),
}

impl BundleStatementRequest<'_> {
    /// Returns the first valid trust-domain key statement received from any server.
    pub fn send<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Result<VerifiedStatement, Failure>> {
        Box::pin(async move {
            let mut silent = Vec::new();
            let mut refused = None;
            let servers = self.servers.iter();
            let probes =
                servers.map(|server| async move { (server, self.ask_one(server, host).await) });
            let mut probes = StaggeredProbes::new(probes);
            while let Some((server, response)) = probes.next().await {
                match response? {
                    Ok(statement) => return Ok(statement),
                    Err(StatementError::NoAnswer(status)) => {
                        silent.push((
                            server,
                            mintmark_runtime::grpc::status::describe_with_causes(&status),
                        ));
                    }
                    Err(error) => refused = Some((server, describe_with_causes(&error))),
                }
            }
            let Some((server, why)) = refused else {
                return Err(no_answer(&silent));
            };
            let domain = self.trust_domain;
            let what =
                format!("{server} does not belong to the trust domain {domain} with this pin");
            Err(Failure::new(code::SERVER_UNTRUSTED, what).with_reason(why))
        })
    }

    async fn ask_one(
        &self,
        server: &Address,
        host: &Host,
    ) -> Result<Result<VerifiedStatement, StatementError>, Failure> {
        let tls = unverified_client_config(Arc::clone(&host.clock))
            .map_err(|e| Failure::new(code::SETUP_FAILED, "cannot set up TLS").with_cause(&e))?;
        let target = DialTarget::tcp(server.clone(), Some(with_operator_priority(tls)));
        let channel = create_channel(Arc::clone(&host.network), target, channel_options());
        let entropy = &*host.entropy;
        let (domain, min_position) = (self.trust_domain, self.min_position);
        Ok(
            statement::fetch_statement(channel, entropy, domain, Some(self.pin), min_position)
                .await,
        )
    }
}

/// Fetches a statement without a pin, over an already authenticated connection.
pub async fn fetch_unpinned_statement(
    verified_channel: Channel,
    trust_domain: &TrustDomain,
    host: &Host,
) -> Result<VerifiedStatement, Failure> {
    let asked =
        statement::fetch_statement(verified_channel, &*host.entropy, trust_domain, None, (0, 0));
    asked.await.map_err(|e| {
        let what = "the server did not return a valid trust domain key";
        Failure::new(code::SERVER_UNTRUSTED, what).with_cause(&e)
    })
}

/// The authorities used to verify servers, and whether they were freshly fetched.
pub struct CurrentTrust {
    /// The authorities that the cluster trusts.
    pub authorities: Arc<ClusterAuthorities>,
    /// Whether fetching again would be pointless.
    pub is_fresh: bool,
}

/// Returns the authorities of a context's cluster, from the cache or from its servers.
pub fn load_or_fetch_trust<'a>(
    named_cluster: &'a StoredContext,
    servers: &'a [Address],
    force_refresh: bool,
    host: &'a Host,
) -> BoxFuture<'a, Result<CurrentTrust, Failure>> {
    Box::pin(async move {
        let StoredContext {
            contexts,
            name,
            cluster,
        } = named_cluster;
        let trusted = contexts.load_trust(name)?;
        let now = host.clock.now();
        let asked_at = Timestamp::from_unix_secs(trusted.asked_at);
        let is_recent = asked_at <= now && now < asked_at.saturating_add(BUNDLE_CACHE_TTL);
        if is_recent && !force_refresh {
            let read =
                ClusterAuthorities::from_document(&cluster.trust_domain, trusted.bundle.as_bytes());
            if let Ok((trust, _)) = read {
                let authorities = Arc::new(trust);
                let is_fresh = false;
                return Ok(CurrentTrust {
                    authorities,
                    is_fresh,
                });
            }
        }
        let asked = BundleStatementRequest {
            servers,
            trust_domain: &cluster.trust_domain,
            pin: cluster.pin,
            min_position: trusted.position,
        };
        let statement = asked.send(host).await?;
        // If the cache is not writable, the next command fetches again.
        let _ = save_trust(contexts, name, &statement, now);
        Ok(CurrentTrust {
            authorities: statement.trust,
            is_fresh: true,
        })
    })
}

/// Caches a statement for later commands.
pub fn save_trust(
    contexts: &Contexts,
    name: &ContextName,
    statement: &VerifiedStatement,
    now: Timestamp,
) -> Result<(), Failure> {
    let bundle = String::from_utf8_lossy(&statement.trust.to_document()).into_owned();
    let trusted = SavedTrust {
        position: statement.position,
        asked_at: now.unix_secs(),
        bundle,
    };
    contexts.save_trust(name, &trusted)
}
