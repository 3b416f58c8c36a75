//! Admits new servers to the cluster.
//!
//! Rate limits are checked first, followed by proof of possession of the peer key. A single command consumes the token
//! for that key, and the peer certificate contains the node ID assigned through the log. If the response is lost, the
//! request can be retried with the same key.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_access::Caller;
use mintmark_access::proposer::Proposer;
use mintmark_attestation::server_pod::ServerPodVerifier;
use mintmark_consensus::AppliedProposal;
use mintmark_identity::entropy::draw_token;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::statement::trust_domain_key_pin;
use mintmark_identity::svid::x509::{CaCertificate, VerifiedCsr};
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{AdmitServer, CreateJoinToken, Refusal, command};
use mintmark_proto::mintmark::state::v1::{JoinToken, Server, WrappedDataKey};
use mintmark_runtime::network::Address;
use mintmark_signer::{AdmissionKeys, KeyringError, VaultPublicKey};
use mintmark_state::{FORMAT_FIRST, FORMAT_RELEASE_0_3, State, is_valid_name_or_address};
use sha2::{Digest as _, Sha256};

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Maximum and default TTL of a server token.
const TOKEN_TTL_MAX: Duration = Duration::from_secs(24 * 3600);
const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(600);
/// How long a token request waits for a trust-domain key rotation to complete.
const KEY_ROTATION_WAIT_MAX: Duration = Duration::from_secs(4);
/// Length of a store's incarnation.
const INCARNATION_LENGTH: usize = 16;
/// Maximum token length.
const TOKEN_MAX: usize = 256;

/// Creates a token that admits one server. The token is not stored, so every call returns a new one.
///
/// # Errors
/// Fails if the cluster rejects the command.
pub async fn create_server_token(
    guard: &RequestGuard,
    proposer: Proposer,
    request: &wire::CreateServerTokenRequest,
) -> Result<wire::CreateServerTokenResponse, ApiError> {
    let non_voter = request.non_voter;
    let ttl = match request.ttl_seconds {
        0 => TOKEN_TTL_DEFAULT,
        seconds => Duration::from_secs(seconds),
    };
    if ttl > TOKEN_TTL_MAX {
        return Err(ApiError::invalid(
            "ttl_seconds",
            format!("is more than {} s", TOKEN_TTL_MAX.as_secs()),
        ));
    }
    let ttl_seconds = ttl.as_secs();
    let asked_for = Allowed::AdmitServer(approval::AdmitServer {
        ttl_seconds,
        non_voter,
    });
    // Check this first, so that a rejected request does not consume an approval.
    let (alias, _) = settled_server_identity(guard).await?;
    let proposer = guard.authorize_once(proposer, asked_for).await?;
    let token = draw_token(&*guard.host.entropy);
    let now = guard.host.clock.now();
    let expires_at_ms = now.saturating_add(ttl).unix_millis();
    let record = JoinToken {
        token_sha256: sha256(token.as_bytes()),
        expires_at_ms,
        // Using the servers' SPIFFE ID as the alias marks this as a server token, which agents cannot use.
        alias_spiffe_id: alias.to_string(),
        created_at_ms: now.unix_millis(),
        non_voter,
        ..JoinToken::default()
    };
    let body = CreateJoinToken {
        token: Some(record),
        alias_entry: None,
    };
    guard
        .propose(proposer, command::Body::CreateJoinToken(body), None)
        .await?;
    // Read the pin after the commit, when even a lagging server has applied all earlier commands.
    let (_, pin) = settled_server_identity(guard).await?;
    Ok(wire::CreateServerTokenResponse {
        token,
        pin,
        expires_at_ms,
        non_voter,
    })
}

/// Returns the servers' SPIFFE ID and the pin, after waiting for any pending trust-domain key rotation. The old pin
/// would stop working within seconds, and in the meantime a compromised server could use the old key to intercept the
/// token.
async fn settled_server_identity(guard: &RequestGuard) -> Result<(SpiffeId, Vec<u8>), ApiError> {
    let mut position = guard.consensus.watch_position();
    let settled = async {
        while guard.consensus.read(State::is_pin_about_to_change) {
            position.changed().await.ok()?;
        }
        Some(())
    };
    let limit = guard.consensus.extend_timeout(KEY_ROTATION_WAIT_MAX);
    match tokio::time::timeout(limit, settled).await {
        Ok(Some(())) => guard.consensus.read(server_identity),
        _ => Err(ApiError::NotReady(
            "the trust-domain key is being rotated, which changes the pin. The rotation waits for every server: start or \
             remove those that `mintmark cluster status` shows as unreachable",
        )),
    }
}

fn server_identity(state: &State) -> Result<(SpiffeId, Vec<u8>), ApiError> {
    let missing = || ApiError::NotReady("the cluster is not initialized");
    let domain = state.trust_domain().ok_or_else(missing)?;
    let key = state.trust_domain_key().ok_or_else(missing)?;
    let authority = CaCertificate::parse(&key.certificate)
        .map_err(|e| ApiError::Internal(format!("the trust-domain key's certificate: {e}")))?;
    let pin = trust_domain_key_pin(&authority).map_err(|e| ApiError::Internal(e.to_string()))?;
    Ok((SpiffeId::server_id(domain), pin.to_vec()))
}

/// A validated join request.
struct JoinCandidate {
    server: Server,
    peer_key: VerifiedCsr,
}

impl JoinCandidate {
    fn check(request: wire::JoinRequest) -> Result<Self, ApiError> {
        // Validate before proposing, because the log keeps even rejected commands.
        if !is_valid_name_or_address(&request.name) {
            return Err(ApiError::invalid(
                "name",
                "is too long or contains invalid characters",
            ));
        }
        if request.incarnation.len() != INCARNATION_LENGTH {
            return Err(ApiError::invalid("incarnation", "must be 16 bytes"));
        }
        let address = |field, text: &str| {
            Address::parse(text)
                .map(|_| ())
                .map_err(|e| ApiError::invalid(field, e))
        };
        address("peer_address", &request.peer_address)?;
        address("api_address", &request.api_address)?;
        VaultPublicKey::parse(&request.vault_public_key)
            .map_err(|e| ApiError::invalid("vault_public_key", e))?;
        let csr = VerifiedCsr::verify(&request.peer_csr).map_err(ApiError::Csr)?;
        Ok(Self {
            server: Server {
                name: request.name,
                incarnation: request.incarnation,
                peer_address: request.peer_address,
                api_address: request.api_address,
                peer_spki_sha256: csr.spki_sha256().to_vec(),
                vault_public_key: request.vault_public_key,
                issuing: true,
                ..Server::default()
            },
            peer_key: csr,
        })
    }
}

/// Admits a server. The caller must already have been rate-limited by address.
///
/// # Errors
/// Fails if the request or token is invalid, or this server is sealed.
pub async fn admit_server(
    guard: &RequestGuard,
    keys: &AdmissionKeys,
    pod_verifier: Option<&ServerPodVerifier>,
    caller: &Caller,
    request: wire::JoinRequest,
) -> Result<wire::JoinResponse, ApiError> {
    let format = guard.consensus.read(State::format_version);
    if request.format.max(FORMAT_FIRST) < format {
        let detail = format!(
            "the cluster has format {format}, which this server's version does not support: install the version \
             that the other servers run"
        );
        return Err(ApiError::Refused {
            kind: Refusal::Conflict,
            detail,
        });
    }
    if !request.is_pod_token && (request.token.is_empty() || request.token.len() > TOKEN_MAX) {
        return Err(ApiError::invalid("token", "is missing or too long"));
    }
    let (token, is_pod_token) = (request.token.clone(), request.is_pod_token);
    let candidate = JoinCandidate::check(request)?;
    let own = guard.consensus.node_id();
    // Check this before making any changes, so that the token is not consumed by a server that cannot provide the keys.
    keys.check().map_err(|error| match error {
        KeyringError::NotInitialized => ApiError::NotReady("the cluster is not initialized"),
        error => error.into(),
    })?;
    let admitted = match is_pod_token {
        true => admit_pod(guard, own, pod_verifier, &candidate.server, &token).await?,
        false => {
            let admit = AdmitServer {
                server: Some(candidate.server.clone()),
                join_token_sha256: sha256(token.as_bytes()),
                // The data key is sent in a second command, after the server has been admitted.
                ..AdmitServer::default()
            };
            let admit = command::Body::AdmitServer(admit);
            guard
                .propose_for_anonymous(caller, admit, |_| String::new())
                .await?
        }
    };
    let node_id = admitted.result.node_id;
    // The keys may have been replaced in the meantime. Any subsequent replacement will wait for this server.
    let credentials = keys
        .credentials_for(node_id, &candidate.peer_key)
        .map_err(|error| match error {
            KeyringError::Wrap(error) => ApiError::invalid("vault_public_key", error),
            KeyringError::NotAdmitted { .. } => ApiError::Refused {
                kind: Refusal::NotAuthorized,
                detail: error.to_string(),
            },
            error => error.into(),
        })?;
    let certificate = credentials.peer_certificate;
    complete(
        guard,
        candidate,
        node_id,
        &certificate,
        credentials.wrapped_data_key,
    )
    .await?;
    let servers = guard
        .consensus
        .read(|state| state.servers().cloned().collect());
    Ok(wire::JoinResponse {
        node_id,
        cluster_id: credentials.cluster_id.to_vec(),
        trust_domain: credentials.trust_domain.to_string(),
        peer_certificate: certificate,
        trust_domain_key_certificate: credentials.trust_domain_key_certificate,
        epoch: credentials.epoch,
        servers,
    })
}

/// Admits a pod from the servers' StatefulSet. This server verifies the pod on behalf of the cluster.
async fn admit_pod(
    guard: &RequestGuard,
    own_id: u64,
    pods: Option<&ServerPodVerifier>,
    server: &Server,
    token: &str,
) -> Result<AppliedProposal, ApiError> {
    let refused = |detail: String| ApiError::Refused {
        kind: Refusal::NotAuthorized,
        detail,
    };
    let pods = pods.ok_or_else(|| {
        refused("this server does not admit pods, because no StatefulSet is configured".to_owned())
    })?;
    guard.check_cluster_format(FORMAT_RELEASE_0_3)?;
    if guard
        .consensus
        .read(|state| state.approval_rule().is_some())
    {
        return Err(refused(
            "new servers require approval in this cluster, so a pod needs a token: run `mintmark token server`, \
             and set `join.token_file`".to_owned(),
        ));
    }
    let pod = pods.verify(token).await?;
    if pod.name != server.name {
        let problem = format!("is not {}, which is the name of the server's pod", pod.name);
        return Err(ApiError::invalid("name", problem));
    }
    check_place_is_free(guard, server).await?;
    let admit = AdmitServer {
        server: Some(server.clone()),
        pod: format!("{}/{}", pod.namespace, pod.name),
        pod_token_sha256: pod.token_sha256.to_vec(),
        ..AdmitServer::default()
    };
    let proposer = Proposer::server(own_id);
    let admit = command::Body::AdmitServer(admit);
    guard.propose(proposer, admit, None).await
}

/// Rejects the request if a server with the same name is reachable. Kubernetes never runs two pods with the same name,
/// so the token must have been compromised.
async fn check_place_is_free(guard: &RequestGuard, server: &Server) -> Result<(), ApiError> {
    let consensus = &guard.consensus;
    let named: BTreeSet<u64> = consensus.read(|state| {
        let others = state.servers().filter(|known| {
            known.name == server.name && known.peer_spki_sha256 != server.peer_spki_sha256
        });
        others.map(|known| known.node_id).collect()
    });
    // Probe these servers now, since a server that has just started has no reachability data. A server never considers
    // itself unreachable.
    let silent = consensus.unreachable_among(&named).await;
    let reachable = consensus.reachable_members();
    let mut named = named.iter();
    match named.any(|id| !silent.contains(id) || reachable.contains(id)) {
        true => Err(ApiError::NotReady(
            "a server with this name is still running",
        )),
        false => Ok(()),
    }
}

/// Records the admitted server's certificate and wrapped data key.
async fn complete(
    guard: &RequestGuard,

    candidate: JoinCandidate,
    node_id: u64,
    certificate: &[u8],
    wrapped: WrappedDataKey,
) -> Result<(), ApiError> {
    let server = Server {
        node_id,
        peer_certificate: certificate.to_vec(),
        ..candidate.server
    };
    let proposer = Proposer::server(guard.consensus.node_id());
    let admit = AdmitServer {
        server: Some(server),
        wrapped_data_key: Some(wrapped),
        ..AdmitServer::default()
    };
    guard
        .propose(proposer, command::Body::AdmitServer(admit), None)
        .await?;
    Ok(())
}

fn sha256(bytes: &[u8]) -> Vec<u8> {
    Sha256::digest(bytes).to_vec()
}

#[cfg(test)]
mod tests;
