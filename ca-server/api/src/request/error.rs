//! API errors and their only conversion to gRPC statuses.
//!
//! Each status includes a stable error code, the cause and a suggested next step. The details carry the code as
//! `google.rpc.ErrorInfo`, plus SPIRE's `PermissionDeniedDetails` if an agent must act on the error. Messages never
//! contain secrets.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_access::{AccessDenied, AgentDenial, OperatorDenial};
use mintmark_attestation::AttestationError;
use mintmark_attestation::operator::SignInError;
use mintmark_attestation::program_token::ProgramTokenError;
use mintmark_consensus::ProposeError;
use mintmark_federation::refresh::RefreshError;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::EntryId;
use mintmark_identity::svid::x509::csr::CsrError;
use mintmark_proto::any::to_any;
use mintmark_proto::code;
use mintmark_proto::code::Code;
use mintmark_proto::convert::ConvertError;
use mintmark_proto::google::rpc::{ErrorInfo, RetryInfo, Status as RpcStatus};
use mintmark_proto::header::{DAMAGED_OBJECT_KEY, ERROR_DOMAIN};
use mintmark_proto::mintmark::raft::v1::Refusal;
use mintmark_proto::spire::types::permission_denied_details::Reason;
use mintmark_proto::spire::types::{PermissionDeniedDetails, Status as ItemStatus};
use mintmark_runtime::error_text::append_causes;
use mintmark_runtime::request_log;
use mintmark_signer::KeyringError;
use mintmark_signer::authority::rotation::RotationError;
use mintmark_signer::authority::statement::MakeStatementError;
use mintmark_signer::issuance::IssueError;
use mintmark_signer::issuance::batch::{CommitError, Overloaded};
use mintmark_signer::issuance::release::ReleaseError;
use prost::Message;
use thiserror::Error;
use tonic::{Code as GrpcCode, Status};

use crate::issuance::svid_requests::SvidRequestError;
use crate::request_limits::SVID_BATCH_MAX;

/// A failed API request.
#[derive(Debug, Error)]
pub enum ApiError {
    #[error(transparent)]
    Denied(#[from] AccessDenied),
    #[error("too many requests; retry in {} ms", .wait.as_millis())]
    RateLimited {
        /// Time until a retry can succeed.
        wait: Duration,
    },
    /// The request was shed.
    #[error(transparent)]
    Overloaded(#[from] Overloaded),
    /// A request field is invalid.
    #[error("{field} {problem}")]
    Invalid {
        field: &'static str,
        problem: String,
    },
    /// A field failed conversion from its wire format.
    #[error("{}", .0.full_message())]
    Convert(#[from] ConvertError),
    #[error("{item_name} is larger than {limit}")]
    TooLarge {
        item_name: &'static str,
        limit: usize,
    },
    #[error("{item_name} does not exist")]
    NotFound { item_name: String },
    /// The entry was modified after the revision that the caller based its change on.
    #[error(
        "entry {id} is at revision {revision}, but this change is based on revision {base_revision}"
    )]
    EntryChanged {
        id: EntryId,
        revision: u64,
        base_revision: u64,
    },
    #[error("{method} is not supported: {alternative}")]
    NotOffered {
        method: &'static str,
        /// The suggested replacement.
        alternative: &'static str,
    },
    #[error("invalid certificate signing request: {0}")]
    Csr(#[source] CsrError),
    #[error(transparent)]
    Issue(IssueError),
    /// The command was not committed.
    #[error("the cluster did not accept the request: {0}")]
    Propose(#[source] ProposeError),
    /// The replicated state refused the command.
    #[error("{detail}")]
    Refused {
        /// The reason code.
        kind: Refusal,
        detail: String,
    },
    /// The rotation step failed.
    #[error(transparent)]
    Rotation(#[from] RotationError),
    /// A key cannot be used.
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    /// Node attestation failed.
    #[error(transparent)]
    Attestation(#[from] AttestationError),
    /// Operator authentication failed.
    #[error(transparent)]
    SignIn(#[from] SignInError),
    /// A third-party token cannot be exchanged.
    #[error(transparent)]
    ProgramToken(#[from] ProgramTokenError),
    #[error("this agent must re-attest to renew its SVID")]
    MustReattest,
    #[error("the nonce is unknown, used or expired")]
    InvalidResumeNonce,
    #[error("the agent cannot resume: {0}")]
    InvalidResumeProof(Cow<'static, str>),
    #[error("this server's state is older than the caller's")]
    ServerBehind,
    /// Agents have seen a newer state than this server's, which indicates a restore.
    #[error(
        "agents have seen a newer state than this server has, so issuance is paused until an operator confirms \
         the restore"
    )]
    IssuanceHeld,
    #[error("cannot create a backup: {0}")]
    Backup(String),
    /// The action requires approval.
    #[error(
        "approval by another operator is required before {until}: request {request}{}. An operator with the \
         admin or security role must run `mintmark request approve {request}`. Then repeat the call with the \
         metadata mintmark-idempotency-key: {request}",
        .due.map(|due| format!(", which is executed at {due} unless it is denied")).unwrap_or_default()
    )]
    ApprovalNeeded {
        /// The id of the request.
        request: String,
        /// Expiry of the request.
        until: Timestamp,
        /// When the request is executed automatically.
        due: Option<Timestamp>,
    },
    #[error("denied by the cluster's policy: {0}")]
    PolicyDenied(String),
    /// The site's policy cannot be evaluated.
    #[error(
        "the cluster's policy failed to evaluate, so every action that it covers is denied: {0}"
    )]
    PolicyFailed(String),
    /// The approval request ended without being executed.
    #[error("request {request} {outcome}")]
    RequestEnded {
        /// The id of the request.
        request: String,
        outcome: &'static str,
    },
    /// The response could be stale.
    #[error("this server has lost contact with the quorum")]
    StaleState,
    /// The caller's role may have been revoked in a part of the cluster that this server cannot reach.
    #[error(
        "this server is running, but has lost contact with the quorum and cannot confirm your role{}",
        super::unconfirmed_role::describe_unreachable(.unreachable_voters)
    )]
    RoleUnconfirmed { unreachable_voters: Vec<String> },
    /// Quorum is unavailable, and the change must not be deferred.
    #[error(
        "the operation requires a quorum, but these servers are unreachable: {unreachable_servers}. Nothing was \
         changed, and the change will not be applied later"
    )]
    NoQuorum {
        /// Names of the unreachable servers.
        unreachable_servers: String,
    },
    /// The cluster would lose its quorum.
    #[error(
        "the cluster would lose its quorum without this server, because these are unreachable: \
         {unreachable_servers}"
    )]
    QuorumAtRisk {
        /// Names of the unreachable servers.
        unreachable_servers: String,
    },
    #[error("this server is not ready: {0}")]
    NotReady(&'static str),
    #[error("this server is shutting down")]
    ShuttingDown,
    #[error("{item_name} is outside the log, which has {size} leaves")]
    OutsideAuditLog {
        /// The requested item, such as a leaf with its index.
        item_name: String,
        size: u64,
    },
    #[error("no checkpoint has been signed yet")]
    NoCheckpoint,
    /// This server has not fetched the leaves yet.
    #[error("audit event {0} has not been replicated to this server yet")]
    LeavesMissing(u64),
    #[error("audit events before {0} were dropped or have expired; start at event {0}")]
    AuditDropped(u64),
    #[error("these audit events are in the archive, but {0}; run `mintmark doctor` for details")]
    AuditArchive(String),
    #[error(
        "these audit events are in the archive, but its object {0} is missing or damaged; run `mintmark doctor` for \
         details"
    )]
    AuditObjectDamaged(String),
    /// The bundle of another trust domain was not refreshed.
    #[error(transparent)]
    RefreshBundle(#[from] RefreshError),
    #[error(
        "this server has no bundle endpoint: set `federation.listen` in its configuration, or use a server that \
         has one"
    )]
    NoBundleEndpoint,
    /// A bug in the server.
    #[error("internal error: {0}")]
    Internal(String),
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Format(refusal) => Self::Refused {
                kind: Refusal::Format,
                detail: refusal.to_string(),
            },
            error => Self::Propose(error),
        }
    }
}

impl ApiError {
    #[must_use]
    pub fn invalid(field: &'static str, problem: impl ToString) -> Self {
        Self::Invalid {
            field,
            problem: problem.to_string(),
        }
    }

    /// The stable code and its gRPC code.
    #[must_use]
    pub fn error_and_grpc_codes(&self) -> (Code, GrpcCode) {
        match self {
            Self::Denied(denied) => denied_codes(denied),
            Self::RateLimited { .. } => (code::RATE_LIMITED, GrpcCode::ResourceExhausted),
            // Avoid `Unavailable`, which would make agents fail over to the next server.
            Self::Overloaded(_) => (code::OVERLOADED, GrpcCode::ResourceExhausted),
            Self::Invalid { .. } | Self::Convert(_) => {
                (code::INVALID_ARGUMENT, GrpcCode::InvalidArgument)
            }
            Self::TooLarge { .. } => (code::TOO_LARGE, GrpcCode::ResourceExhausted),
            Self::NotFound { .. } => (code::NOT_FOUND, GrpcCode::NotFound),
            Self::EntryChanged { .. } => (code::ENTRY_CHANGED, GrpcCode::Aborted),
            Self::NotOffered { .. } => (code::NOT_OFFERED, GrpcCode::Unimplemented),
            Self::Csr(_) => (code::CSR_REFUSED, GrpcCode::InvalidArgument),
            Self::Issue(error) => issue_codes(error),
            Self::Propose(error) => propose_codes(error),
            Self::Refused { kind: refusal, .. } => refusal_codes(*refusal),
            Self::Rotation(error) => rotation_codes(error),
            Self::Keyring(error) => keyring_codes(error),
            Self::Attestation(error) => attestation_codes(error),
            Self::SignIn(error) => sign_in_codes(error),
            Self::ProgramToken(error) if error.is_issuer_keys_unavailable() => {
                (code::ISSUER_SILENT, GrpcCode::Unavailable)
            }
            Self::ProgramToken(_) => (code::TOKEN_REFUSED, GrpcCode::PermissionDenied),
            Self::MustReattest => (code::AGENT_MUST_REATTEST, GrpcCode::PermissionDenied),
            Self::InvalidResumeNonce => (code::NONCE_REFUSED, GrpcCode::FailedPrecondition),
            Self::InvalidResumeProof(_) => (code::RESUME_REFUSED, GrpcCode::PermissionDenied),
            Self::ServerBehind => (code::BEHIND, GrpcCode::FailedPrecondition),
            Self::IssuanceHeld => (code::HELD, GrpcCode::Unavailable),
            Self::Backup(_) => (code::BACKUP, GrpcCode::Internal),
            Self::ApprovalNeeded { .. } => (code::APPROVAL_NEEDED, GrpcCode::FailedPrecondition),
            Self::PolicyDenied(_) => (code::POLICY_DENIED, GrpcCode::PermissionDenied),
            Self::PolicyFailed(_) => (code::POLICY_FAILED, GrpcCode::PermissionDenied),
            Self::RequestEnded { .. } => (code::REQUEST_ENDED, GrpcCode::Aborted),
            Self::StaleState => (code::STALE, GrpcCode::Unavailable),
            Self::RoleUnconfirmed { .. } => (code::ROLE_UNCONFIRMED, GrpcCode::Unavailable),
            Self::NoQuorum { .. } => (code::NO_QUORUM, GrpcCode::Unavailable),
            Self::QuorumAtRisk { .. } => (code::QUORUM_AT_RISK, GrpcCode::FailedPrecondition),
            Self::NotReady(_) => (code::NOT_READY, GrpcCode::Unavailable),
            Self::ShuttingDown => (code::SHUTTING_DOWN, GrpcCode::Unavailable),
            Self::OutsideAuditLog { .. } => (code::AUDIT_RANGE, GrpcCode::OutOfRange),
            Self::NoCheckpoint => (code::NO_CHECKPOINT, GrpcCode::NotFound),
            Self::AuditDropped(_) => (code::AUDIT_DROPPED, GrpcCode::OutOfRange),
            Self::AuditArchive(_) | Self::AuditObjectDamaged(_) => {
                (code::AUDIT_ARCHIVE, GrpcCode::Unavailable)
            }
            Self::LeavesMissing(_) => (code::LEAVES_MISSING, GrpcCode::Unavailable),
            // SPIRE's CLI prints the message, and its clients check the code.
            Self::RefreshBundle(RefreshError::NoEndpoint(_)) => {
                (code::NOT_FOUND, GrpcCode::NotFound)
            }
            Self::RefreshBundle(_) => (code::BUNDLE_NOT_REFRESHED, GrpcCode::Internal),
            Self::NoBundleEndpoint => (code::NO_BUNDLE_ENDPOINT, GrpcCode::FailedPrecondition),
            Self::Internal(_) => (code::INTERNAL, GrpcCode::Internal),
        }
    }

    /// Returns the denial reason that SPIRE's agents expect.
    fn reason(&self) -> Option<Reason> {
        let denial = match self {
            Self::Denied(AccessDenied::Agent { source, .. }) => *source,
            Self::Denied(AccessDenied::ExpiredSvid { .. }) => AgentDenial::Expired,
            Self::Denied(AccessDenied::UntrustedSvid { .. }) => AgentDenial::NotActive,
            Self::MustReattest => return Some(Reason::AgentMustReattest),
            Self::Refused { kind: refusal, .. }
            | Self::Issue(IssueError::Commit(CommitError::Refused { kind: refusal, .. })) => {
                match refusal {
                    Refusal::Banned => AgentDenial::Banned,
                    Refusal::AgentNotAttested => AgentDenial::NotAttested,
                    Refusal::AgentSerial => AgentDenial::NotActive,
                    _ => return None,
                }
            }
            _ => return None,
        };
        Some(match denial {
            AgentDenial::Expired => Reason::AgentExpired,
            AgentDenial::NotAttested => Reason::AgentNotAttested,
            AgentDenial::NotActive => Reason::AgentNotActive,
            AgentDenial::Banned => Reason::AgentBanned,
        })
    }

    /// Formats the status message: code, description and causes.
    fn message(&self) -> String {
        let (code, _) = self.error_and_grpc_codes();
        // These causes are our own error types, so they are safe to show to the caller.
        append_causes(format!("{code}: {self}"), self)
    }

    /// The status of one item of a batch.
    #[must_use]
    pub fn to_item_status(&self) -> ItemStatus {
        let (_, grpc) = self.error_and_grpc_codes();
        self.log();
        ItemStatus {
            code: grpc.into(),
            message: self.message(),
        }
    }

    fn log(&self) {
        let (code, grpc) = self.error_and_grpc_codes();
        // Only errors with a request ID are inside a span. An operator may search the log for that ID.
        let is_named = !tracing::Span::current().is_none();
        let is_told = match grpc {
            GrpcCode::ResourceExhausted => false,
            _ if is_named => request_log::may_log_about_caller(),
            GrpcCode::Internal | GrpcCode::Unavailable => {
                request_log::may_log_server_state(&code.to_string())
            }
            _ => false,
        };
        match grpc {
            _ if !is_told => tracing::debug!(%code, error = %self.message(), "request refused"),
            GrpcCode::Internal => tracing::error!(%code, error = %self.message(), "request failed"),
            GrpcCode::Unavailable => {
                tracing::warn!(%code, error = %self.message(), "request failed")
            }
            _ => tracing::info!(%code, error = %self.message(), "request refused"),
        }
    }

    /// Returns the machine-readable details that a client needs to continue.
    fn metadata(&self) -> BTreeMap<String, String> {
        if let Self::AuditObjectDamaged(path) = self {
            return [(DAMAGED_OBJECT_KEY.to_owned(), path.clone())].into();
        }
        let Self::ApprovalNeeded { request, until, .. } = self else {
            return BTreeMap::new();
        };
        [("request", request.clone()), ("until", until.to_string())]
            .map(|(name, value)| (name.to_owned(), value))
            .into()
    }

    fn details(&self) -> Vec<prost_types::Any> {
        let (code, _) = self.error_and_grpc_codes();
        let info = ErrorInfo {
            reason: code.to_string(),
            domain: ERROR_DOMAIN.to_owned(),
            metadata: self.metadata(),
        };
        let mut details = vec![to_any(&info)];
        if let Some(reason) = self.reason() {
            details.push(to_any(&PermissionDeniedDetails {
                reason: reason.into(),
            }));
        }
        if let Self::RateLimited { wait }
        | Self::Overloaded(Overloaded {
            retry_after: wait, ..
        }) = self
        {
            let retry_delay = prost_types::Duration::try_from(*wait).ok();
            details.push(to_any(&RetryInfo { retry_delay }));
        }
        details
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        error.log();
        let (_, grpc) = error.error_and_grpc_codes();
        let message = error.message();
        let packed = RpcStatus {
            code: grpc.into(),
            message: message.clone(),
            details: error.details(),
        };
        Self::with_details(grpc, message, packed.encode_to_vec().into())
    }
}

impl From<IssueError> for ApiError {
    fn from(error: IssueError) -> Self {
        match error {
            IssueError::Commit(CommitError::Overloaded(shed)) => Self::Overloaded(shed),
            error => Self::Issue(error),
        }
    }
}

impl From<SvidRequestError> for ApiError {
    fn from(error: SvidRequestError) -> Self {
        match error {
            SvidRequestError::RateLimited(wait) => Self::RateLimited { wait },
            SvidRequestError::Overloaded(shed) => Self::Overloaded(shed),
            SvidRequestError::BatchTooLarge => Self::TooLarge {
                item_name: "the batch",
                limit: SVID_BATCH_MAX,
            },
            SvidRequestError::Csr(error) => Self::Csr(error),
            SvidRequestError::Invalid { field, problem } => Self::Invalid { field, problem },
            SvidRequestError::NoAgent => missing_agent_error(),
            SvidRequestError::Issue(error) => error.into(),
        }
    }
}

/// Returns the internal error for an agent permit that does not identify an agent.
#[must_use]
pub fn missing_agent_error() -> ApiError {
    ApiError::Internal(SvidRequestError::NoAgent.to_string())
}

impl From<MakeStatementError> for ApiError {
    fn from(error: MakeStatementError) -> Self {
        match error {
            MakeStatementError::Keyring(error) => Self::Keyring(error),
            MakeStatementError::Sign(error) => Self::Internal(error.to_string()),
        }
    }
}

fn denied_codes(denied: &AccessDenied) -> (Code, GrpcCode) {
    match denied {
        AccessDenied::Unauthenticated { .. } => (code::UNAUTHENTICATED, GrpcCode::PermissionDenied),
        AccessDenied::Forbidden { action, .. }
            if action.roles() == [mintmark_access::CallerRole::Local] =>
        {
            (code::LOCAL_ONLY, GrpcCode::PermissionDenied)
        }
        AccessDenied::Forbidden { .. } => (code::DENIED, GrpcCode::PermissionDenied),
        AccessDenied::ExpiredSvid { .. } => (code::AGENT_EXPIRED, GrpcCode::PermissionDenied),
        // This code makes an agent that missed a revocation resume with its last key.
        AccessDenied::UntrustedSvid { action, .. }
            if action.roles().contains(&mintmark_access::CallerRole::Agent) =>
        {
            (code::AGENT_NOT_ACTIVE, GrpcCode::PermissionDenied)
        }
        AccessDenied::UntrustedSvid { .. } => (code::FOREIGN_AUTHORITY, GrpcCode::PermissionDenied),
        // Agents of every release treat this as an outage: they keep their caches, and retry.
        AccessDenied::ClassicalAgent => (code::CLASSICAL_CALLER, GrpcCode::Unavailable),
        AccessDenied::ClassicalOperator => (code::CLASSICAL_CALLER, GrpcCode::PermissionDenied),
        AccessDenied::MissingRole { .. } => (code::OUT_OF_ROLE, GrpcCode::PermissionDenied),
        AccessDenied::Operator { source, .. } => {
            let code = match source {
                OperatorDenial::Unknown | OperatorDenial::SignedOut => code::SIGNED_OUT,
                OperatorDenial::Suspended => code::SUSPENDED,
            };
            (code, GrpcCode::PermissionDenied)
        }
        AccessDenied::Agent { source, .. } => {
            let code = match source {
                AgentDenial::Expired => code::AGENT_EXPIRED,
                AgentDenial::NotAttested => code::AGENT_NOT_ATTESTED,
                AgentDenial::NotActive => code::AGENT_NOT_ACTIVE,
                AgentDenial::Banned => code::AGENT_BANNED,
            };
            (code, GrpcCode::PermissionDenied)
        }
    }
}

const fn attestation_codes(error: &AttestationError) -> (Code, GrpcCode) {
    match error {
        AttestationError::UnknownMethod { .. } | AttestationError::Malformed(_) => {
            (code::INVALID_ARGUMENT, GrpcCode::InvalidArgument)
        }
        AttestationError::Refused(_) => (code::EVIDENCE_REFUSED, GrpcCode::PermissionDenied),
        AttestationError::VerifierUnavailable(_) => {
            (code::EVIDENCE_UNCONFIRMED, GrpcCode::Unavailable)
        }
    }
}

const fn sign_in_codes(error: &SignInError) -> (Code, GrpcCode) {
    match error {
        SignInError::NoProvider => (code::NO_PROVIDER, GrpcCode::FailedPrecondition),
        SignInError::Provider(_) => (code::PROVIDER_SILENT, GrpcCode::Unavailable),
        SignInError::InvalidApiKey => (code::KEY_REFUSED, GrpcCode::PermissionDenied),
        SignInError::SessionEnded => (code::SIGNED_OUT, GrpcCode::PermissionDenied),
        _ => (code::SIGN_IN_REFUSED, GrpcCode::PermissionDenied),
    }
}

fn issue_codes(error: &IssueError) -> (Code, GrpcCode) {
    match error {
        IssueError::NoEntry(_) | IssueError::NoPodEntry => (code::NOT_FOUND, GrpcCode::NotFound),
        IssueError::PodTtlTooShort { .. }
        | IssueError::WrongKeyType(_)
        | IssueError::RequirementNotEnforceable => {
            (code::INVALID_ARGUMENT, GrpcCode::InvalidArgument)
        }
        IssueError::ClassicalAgentKey => denied_codes(&AccessDenied::ClassicalAgent),
        IssueError::TokenExchangeEntryGone => (code::DENIED_MEANWHILE, GrpcCode::PermissionDenied),
        IssueError::ServerBehindCaller => (code::BEHIND, GrpcCode::Unavailable),
        IssueError::NotReady => (code::NOT_READY, GrpcCode::Unavailable),
        IssueError::ClusterTimeAhead(_) => (code::CLUSTER_TIME_AHEAD, GrpcCode::Unavailable),
        IssueError::ClockSkew(_) => (code::CLOCK_SKEW, GrpcCode::Unavailable),
        IssueError::NoAuthority(_) | IssueError::PodAuthorityEndsSoon { .. } => {
            (code::NO_AUTHORITY, GrpcCode::Unavailable)
        }
        IssueError::NoPostQuantumAuthority => (code::CONFLICT, GrpcCode::FailedPrecondition),
        IssueError::Keyring(error) => keyring_codes(error),
        IssueError::Authority(_) => (code::INTERNAL, GrpcCode::Internal),
        IssueError::Profile(_) | IssueError::Claims(_) => {
            (code::INVALID_ARGUMENT, GrpcCode::InvalidArgument)
        }
        IssueError::Commit(error) => match error {
            CommitError::Refused { kind: refusal, .. } => refusal_codes(*refusal),
            CommitError::Propose(error) => propose_codes(error),
            CommitError::Overloaded(_) => (code::OVERLOADED, GrpcCode::ResourceExhausted),
            CommitError::ShuttingDown => (code::SHUTTING_DOWN, GrpcCode::Unavailable),
            CommitError::ResultCountMismatch { .. } => (code::INTERNAL, GrpcCode::Internal),
        },
        IssueError::Release(error) => match error {
            ReleaseError::ClockSkew(_) | ReleaseError::ClockUnknown => {
                (code::CLOCK_SKEW, GrpcCode::Unavailable)
            }
            ReleaseError::NoRecentQuorumContact(_) => (code::STALE, GrpcCode::Unavailable),
            ReleaseError::AcceptedIntentTooOld(_) => (code::TOO_LATE, GrpcCode::Unavailable),
            ReleaseError::DeniedAfterCommit(_) => {
                (code::DENIED_MEANWHILE, GrpcCode::PermissionDenied)
            }
            ReleaseError::Sign(_) | ReleaseError::SelfCheck(_) => {
                (code::SELF_CHECK, GrpcCode::Internal)
            }
        },
    }
}

fn rotation_codes(error: &RotationError) -> (Code, GrpcCode) {
    match error {
        RotationError::Keyring(error) => keyring_codes(error),
        RotationError::Propose(error) => propose_codes(error),
        RotationError::NotInitialized => (code::NOT_READY, GrpcCode::Unavailable),
        RotationError::Refused(_) => (code::REFUSED, GrpcCode::FailedPrecondition),
        RotationError::Upstream { .. } | RotationError::UpstreamNotConfigured => {
            (code::UPSTREAM_FAILED, GrpcCode::FailedPrecondition)
        }
        RotationError::ImportNeeded => (code::IMPORT_NEEDED, GrpcCode::FailedPrecondition),
        RotationError::ImportRejected(_) => (code::IMPORT_REJECTED, GrpcCode::InvalidArgument),
        RotationError::Lifecycle(_) | RotationError::DataKey(_) => {
            (code::INTERNAL, GrpcCode::Internal)
        }
    }
}

fn keyring_codes(error: &KeyringError) -> (Code, GrpcCode) {
    match error {
        error if error.is_sealed() => (code::SEALED, GrpcCode::Unavailable),
        KeyringError::NotInitialized | KeyringError::NoWrappedDataKey => {
            (code::NOT_READY, GrpcCode::Unavailable)
        }
        _ => (code::INTERNAL, GrpcCode::Internal),
    }
}

fn propose_codes(error: &ProposeError) -> (Code, GrpcCode) {
    match error {
        ProposeError::OutcomeUnknown => (code::OUTCOME_UNKNOWN, GrpcCode::DeadlineExceeded),
        ProposeError::NoLeader => (code::NO_LEADER, GrpcCode::Unavailable),
        ProposeError::Overloaded => (code::OVERLOADED, GrpcCode::ResourceExhausted),
        ProposeError::ClockSkew(_) => (code::CLOCK_SKEW, GrpcCode::Unavailable),
        ProposeError::Format(_) => refusal_codes(Refusal::Format),
        ProposeError::TooLarge => (code::TOO_LARGE, GrpcCode::ResourceExhausted),
        ProposeError::Stopped => (code::SHUTTING_DOWN, GrpcCode::Unavailable),
    }
}

fn refusal_codes(refusal: Refusal) -> (Code, GrpcCode) {
    match refusal {
        Refusal::NotFound => (code::NOT_FOUND, GrpcCode::NotFound),
        Refusal::AlreadyExists => (code::ALREADY_EXISTS, GrpcCode::AlreadyExists),
        Refusal::Invalid => (code::INVALID_ARGUMENT, GrpcCode::InvalidArgument),
        Refusal::Stale => (code::CONFLICT, GrpcCode::Aborted),
        Refusal::Banned => (code::AGENT_BANNED, GrpcCode::PermissionDenied),
        Refusal::TokenUnknown => (code::TOKEN_UNKNOWN, GrpcCode::PermissionDenied),
        Refusal::TokenUsed => (code::TOKEN_USED, GrpcCode::PermissionDenied),
        Refusal::NotAuthorized => (code::NOT_AUTHORIZED, GrpcCode::PermissionDenied),
        Refusal::Authority => (code::NO_AUTHORITY, GrpcCode::Unavailable),
        Refusal::SerialReused => (code::CONFLICT, GrpcCode::Aborted),
        Refusal::Clock => (code::CLOCK_SKEW, GrpcCode::Unavailable),
        Refusal::Conflict => (code::CONFLICT, GrpcCode::FailedPrecondition),
        Refusal::Limit => (code::LIMIT, GrpcCode::ResourceExhausted),
        Refusal::NotInitialized | Refusal::KeyChange => (code::NOT_READY, GrpcCode::Unavailable),
        Refusal::NotAcknowledged => (code::REFUSED, GrpcCode::FailedPrecondition),
        Refusal::AgentNotAttested => (code::AGENT_NOT_ATTESTED, GrpcCode::PermissionDenied),
        Refusal::AgentSerial => (code::AGENT_NOT_ACTIVE, GrpcCode::PermissionDenied),
        Refusal::AuthorityState => (code::AUTHORITY_STATE, GrpcCode::FailedPrecondition),
        Refusal::AuthorityNotTainted => (code::AUTHORITY_NOT_TAINTED, GrpcCode::FailedPrecondition),
        Refusal::ReplacementRuns => (code::REPLACEMENT_RUNS, GrpcCode::FailedPrecondition),
        Refusal::NoReplacement => (code::NO_REPLACEMENT, GrpcCode::FailedPrecondition),
        Refusal::Format => (code::FORMAT, GrpcCode::FailedPrecondition),
        Refusal::AuthorityInUse => (code::AUTHORITY_IN_USE, GrpcCode::FailedPrecondition),
        Refusal::Held => (code::HELD, GrpcCode::Unavailable),
        Refusal::NotGoverned => (code::NOT_GOVERNED, GrpcCode::FailedPrecondition),
        Refusal::OutOfRole => (code::OUT_OF_ROLE, GrpcCode::PermissionDenied),
        Refusal::Suspended => (code::SUSPENDED, GrpcCode::PermissionDenied),
        Refusal::LastAdmin => (code::LAST_ADMIN, GrpcCode::FailedPrecondition),
        Refusal::Unwitnessed => (code::UNWITNESSED, GrpcCode::Unavailable),
        Refusal::KeyUnknown => (code::KEY_REFUSED, GrpcCode::PermissionDenied),
        Refusal::SignedOut => (code::SIGNED_OUT, GrpcCode::PermissionDenied),
        Refusal::ApprovalNeeded => (code::APPROVAL_NEEDED, GrpcCode::FailedPrecondition),
        Refusal::SignInTooOld => (code::SIGN_IN_TOO_OLD, GrpcCode::PermissionDenied),
        Refusal::AuthenticatorNeeded => (code::AUTHENTICATOR_NEEDED, GrpcCode::PermissionDenied),
        Refusal::TokenSpent => (code::TOKEN_SPENT, GrpcCode::PermissionDenied),
        Refusal::UnboundEntry => (code::UNBOUND_ENTRY, GrpcCode::InvalidArgument),
        Refusal::EvidenceUsed => (code::EVIDENCE_USED, GrpcCode::PermissionDenied),
        Refusal::NotEnrolled => (code::TPM_NOT_ENROLLED, GrpcCode::PermissionDenied),
        Refusal::Unspecified => (code::INTERNAL, GrpcCode::Internal),
    }
}

#[cfg(test)]
mod tests;
