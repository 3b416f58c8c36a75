//! Authorizes the caller of a stream before every response.
//!
//! The caller is authorized and the response is built from the same read of the state, so a revocation cannot occur
//! between the two. A denial that makes an agent discard its identity is first confirmed with a read index.

use std::sync::Arc;

use mintmark_access::connection::ConnectionIdentity;
use mintmark_access::{AccessDenied, Action, AgentDenial, Permit, ScopedState};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_runtime::grpc::ConnectionInfo;
use mintmark_state::State;
use tonic::Request;

use super::RequestGuard;
use super::error::ApiError;

/// The caller and action of an open stream.
#[derive(Debug)]
pub struct StreamCaller {
    connection: Option<ConnectionInfo>,
    action: Action,
    /// The connection's identity under the current authorities.
    connection_identity: Option<ConnectionIdentity>,
    /// The connection's identity at the time of the last response, if the authorities have since changed.
    before: Option<ConnectionIdentity>,
}

impl StreamCaller {
    /// Captures the caller of a request that was authorized for `action`.
    #[must_use]
    pub fn from_request<T>(request: &Request<T>, action: Action) -> Self {
        Self {
            connection: request.extensions().get::<ConnectionInfo>().cloned(),
            action,
            connection_identity: None,
            before: None,
        }
    }

    /// Builds a response if the caller is still authorized.
    ///
    /// # Errors
    /// Fails if the caller is no longer authorized, or if the denial cannot be confirmed.
    pub async fn read<T: Send>(
        &mut self,
        guard: &RequestGuard,
        mut build_response: impl FnMut(&State, Timestamp) -> T + Send,
    ) -> Result<T, ApiError> {
        let build_response = |_: &Permit, state: &State, now| build_response(state, now);
        self.read_permitted(guard, build_response).await
    }

    /// Builds a response from the part of the state that the caller may still see.
    ///
    /// # Errors
    /// See [`Self::read`].
    pub async fn read_as_caller<T: Send>(
        &mut self,
        guard: &RequestGuard,
        mut build_response: impl FnMut(&ScopedState<'_>) -> T + Send,
    ) -> Result<T, ApiError> {
        let build_response =
            |permit: &Permit, state: &State, _| build_response(&permit.view(state));
        self.read_permitted(guard, build_response).await
    }

    async fn read_permitted<T: Send>(
        &mut self,
        guard: &RequestGuard,
        mut answer: impl FnMut(&Permit, &State, Timestamp) -> T + Send,
    ) -> Result<T, ApiError> {
        let mut confirmed = false;
        loop {
            let now = guard.host.clock.now();
            let read = guard.consensus.read(|state| {
                let permit = self.decide(state, now)?;
                let answer = answer(&permit, state, now);
                Ok::<_, NoAnswer>((permit, answer))
            });
            match read {
                Ok((permit, answer)) => {
                    guard.check_roles_fresh(&permit)?;
                    return Ok(answer);
                }
                Err(NoAnswer::Trust(trust)) => {
                    let shown =
                        ConnectionIdentity::from_connection(trust, self.connection.as_ref(), now);
                    let last = self.connection_identity.replace(shown);
                    self.before = self.before.take().or(last);
                }
                Err(NoAnswer::Denied(denied)) if self.needs_confirmation(&denied) && !confirmed => {
                    let read = guard.consensus.read_index().await;
                    read.map_err(|_| ApiError::StaleState)?;
                    confirmed = true;
                }
                Err(NoAnswer::Denied(denied)) => return Err(denied.into()),
            }
        }
    }

    /// Checks that the caller may still receive a response that was built earlier.
    ///
    /// # Errors
    /// See [`Self::read`].
    pub async fn check(&mut self, guard: &RequestGuard) -> Result<(), ApiError> {
        self.read(guard, |_, _| ()).await
    }

    /// When the caller's SVID expires. `None` if it was not valid at the last read.
    #[must_use]
    pub fn svid_expiry(&self) -> Option<Timestamp> {
        self.connection_identity.as_ref()?.svid_expiry()
    }

    /// Returns true if the caller had a valid ML-DSA SVID at the last read.
    #[must_use]
    pub fn is_post_quantum(&self) -> bool {
        let identity = self.connection_identity.as_ref();
        identity.is_some_and(ConnectionIdentity::is_post_quantum)
    }

    /// A renewal supersedes the SVID of the agent's push stream. The agent only opens another stream, and a
    /// refusal of that one is confirmed.
    fn needs_confirmation(&self, denied: &AccessDenied) -> bool {
        match denied {
            AccessDenied::Agent {
                source: AgentDenial::NotActive,
                ..
            } => self.action != Action::Sync,
            _ => denied.discards_agent_identity(),
        }
    }

    fn decide(&mut self, state: &State, now: Timestamp) -> Result<Permit, NoAnswer> {
        let shown = self
            .connection_identity
            .as_ref()
            .filter(|shown| shown.is_current(state));
        let shown = shown.ok_or_else(|| NoAnswer::Trust(state.cluster_authorities()))?;
        // An agent must be told about a revoked authority even if that authority signed the agent's own SVID. Send this
        // final update, after which the agent reconnects with a different SVID.
        let before = self.before.take();
        let told = before.filter(|_| self.action == Action::Sync);
        let caller = told.as_ref().unwrap_or(shown).caller(state, now);
        Ok(mintmark_access::decide(&caller, self.action)?)
    }
}

/// The reason that a read produced no response.
enum NoAnswer {
    /// The authorities changed, so the connection must be verified again outside the state lock.
    Trust(Option<Arc<ClusterAuthorities>>),
    Denied(AccessDenied),
}

impl From<AccessDenied> for NoAnswer {
    fn from(denied: AccessDenied) -> Self {
        Self::Denied(denied)
    }
}
