//! The caller of a stream.
//!
//! Always: before every answer the caller is looked at again, in the same look at the state that the
//! answer is read in: what ended its right to hear more cannot fall between the two. A refusal on which
//! agents discard their identity is confirmed by a read index first.
//!
//! Not here: the first look, which opens the stream (`RequestGuard::permit`).

use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_runtime::grpc::ConnectionInfo;
use tonic::Request;

use super::RequestGuard;
use super::caller::ConnectionIdentity;
use super::error::ApiError;
use crate::policy::{self, AccessDenied, Action, Permit, ScopedState};
use crate::state::State;

/// Who opened a stream, and what for.
#[derive(Debug)]
pub struct StreamCaller {
    connection: Option<ConnectionInfo>,
    action: Action,
    /// What the connection shows to those who obey the present authorities.
    connection_identity: Option<ConnectionIdentity>,
    /// What it showed at the last answer, if the cluster obeyed others then.
    before: Option<ConnectionIdentity>,
}

impl StreamCaller {
    /// The caller of a request that was permitted this.
    #[must_use]
    pub fn from_request<T>(request: &Request<T>, action: Action) -> Self {
        Self {
            connection: request.extensions().get::<ConnectionInfo>().cloned(),
            action,
            connection_identity: None,
            before: None,
        }
    }

    /// Reads an answer, if the caller may still have one.
    ///
    /// # Errors
    /// When it may not, or nobody confirms that.
    pub async fn read<T: Send>(
        &mut self,
        guard: &RequestGuard,
        mut build_response: impl FnMut(&State, Timestamp) -> T + Send,
    ) -> Result<T, ApiError> {
        let build_response = |_: &Permit, state: &State, now| build_response(state, now);
        self.read_permitted(guard, build_response).await
    }

    /// Reads an answer from what the caller still sees.
    ///
    /// # Errors
    /// As for [`Self::read`].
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
                Err(NoAnswer::Denied(denied)) if denied.discards_agent_identity() && !confirmed => {
                    let read = guard.consensus.read_index().await;
                    read.map_err(|_| ApiError::StaleState)?;
                    confirmed = true;
                }
                Err(NoAnswer::Denied(denied)) => return Err(denied.into()),
            }
        }
    }

    /// Looks whether the caller may have what was read for it before.
    ///
    /// # Errors
    /// As for [`Self::read`].
    pub async fn check(&mut self, guard: &RequestGuard) -> Result<(), ApiError> {
        self.read(guard, |_, _| ()).await
    }

    /// When the caller's SVID expires. `None` if it was not valid at the last read.
    #[must_use]
    pub fn svid_expiry(&self) -> Option<Timestamp> {
        self.connection_identity.as_ref()?.svid_expiry()
    }

    fn decide(&mut self, state: &State, now: Timestamp) -> Result<Permit, NoAnswer> {
        let shown = self
            .connection_identity
            .as_ref()
            .filter(|shown| shown.is_current(state));
        let shown = shown.ok_or_else(|| NoAnswer::Trust(state.cluster_authorities()))?;
        // An agent has to hear that an authority was revoked, even if it signed the agent's own SVID. So it gets
        // this one update, and comes back with another SVID.
        let before = self.before.take();
        let told = before.filter(|_| self.action == Action::Sync);
        let caller = told.as_ref().unwrap_or(shown).caller(state, now);
        Ok(policy::decide(&caller, self.action)?)
    }
}

/// Why a look at the state gave no answer.
enum NoAnswer {
    /// The connection was not looked at since this changed, which is not done in the lock on the state.
    Trust(Option<Arc<ClusterAuthorities>>),
    /// The caller may not have one.
    Denied(AccessDenied),
}

impl From<AccessDenied> for NoAnswer {
    fn from(denied: AccessDenied) -> Self {
        Self::Denied(denied)
    }
}
