//! Builds and classifies gRPC statuses. Each carries a stable code, in the message and as a `google.rpc.ErrorInfo`.
//!
//! For errors whose message SPIRE clients match on, the message starts with SPIRE's wording. Internal details are never
//! exposed.

use std::time::Duration;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::any::{error_info, to_any};
use mintmark_proto::google::rpc::{ErrorInfo, RetryInfo, Status as RpcStatus};
use mintmark_proto::header::ERROR_DOMAIN;
use mintmark_proto::urgency::BACKGROUND_WAIT_MAX;
use prost::{Message, Name};
use tonic::{Code, Status};

use crate::{cache::state::AgentDenial, code};

/// Upper limit on retry hints, so that a faulty server cannot delay an agent indefinitely.
const RETRY_HINT_MAX: Duration = Duration::from_secs(30);
/// Error domain for the reasons defined by the Broker API.
const SPIFFE_DOMAIN: &str = "spiffe.io";

/// Builds a status with a stable code appended to the message.
#[must_use]
pub fn status_with_code(grpc_code: Code, code: code::Code, text: &str) -> Status {
    let message = format!("{text} ({code})");
    with_details(grpc_code, code, message)
}

fn with_details(grpc: Code, code: code::Code, message: String) -> Status {
    with_error_infos(grpc, message, &[(ERROR_DOMAIN, code.to_string())])
}

/// Builds a status with one `ErrorInfo` per (domain, reason).
fn with_error_infos(grpc: Code, message: String, reasons: &[(&str, String)]) -> Status {
    let infos = reasons.iter().map(|(domain, reason)| {
        to_any(&ErrorInfo {
            reason: reason.clone(),
            domain: (*domain).to_owned(),
            ..ErrorInfo::default()
        })
    });
    let details = RpcStatus {
        code: grpc.into(),
        message: message.clone(),
        details: infos.collect(),
    };
    Status::with_details(grpc, message, details.encode_to_vec().into())
}

/// Returns true if the server rejected this agent's SVID. The agent can obtain a new SVID by proving its identity
/// again.
#[must_use]
pub fn is_svid_rejected(status: &Status) -> bool {
    matches!(
        mintmark_error_code(status),
        Some(code::AGENT_NOT_ACTIVE | code::AGENT_EXPIRED | code::CLASSICAL_CALLER)
    )
}

/// Returns true if the server refused the agent's key because the cluster requires ML-DSA.
#[must_use]
pub fn is_classical_key_refused(status: &Status) -> bool {
    mintmark_error_code(status) == Some(code::CLASSICAL_CALLER)
}

/// Returns true if the server could not verify the agent's SVID, for example because it trusts a different set of
/// authorities.
#[must_use]
pub fn is_svid_unverifiable(status: &Status) -> bool {
    mintmark_error_code(status) == Some(code::AGENT_EXPIRED)
}

/// Returns true if the server refused a call because the agent's own SVID is missing, expired or outdated. That says
/// nothing about the rights of a workload.
#[must_use]
pub fn is_about_agent_svid(status: &Status) -> bool {
    is_svid_rejected(status) || mintmark_error_code(status) == Some(code::UNAUTHENTICATED)
}

/// Returns true if the transport refused a request for its size. Release 0.5 does that to an unauthenticated
/// request that includes a large post-quantum statement, which only a restored server needs.
#[must_use]
pub fn is_too_large(status: &Status) -> bool {
    status.code() == Code::OutOfRange
}

/// Extracts the Mintmark error code from a status.
#[must_use]
pub fn mintmark_error_code(status: &Status) -> Option<code::Code> {
    code::Code::parse(&error_info(status.details())?.reason)
}

/// How long the server asks the caller to wait before a retry (`google.rpc.RetryInfo`), at most 30 s.
#[must_use]
pub fn retry_after(status: &Status) -> Option<Duration> {
    Some(uncapped_hint(status)?.min(RETRY_HINT_MAX))
}

/// Like [`overload_delay`], for a caller that stops waiting when its request becomes urgent.
#[must_use]
pub fn background_overload_delay(status: &Status) -> Option<Duration> {
    overload_delay(status)?;
    Some(uncapped_hint(status)?.min(BACKGROUND_WAIT_MAX))
}

fn uncapped_hint(status: &Status) -> Option<Duration> {
    let details = RpcStatus::decode(status.details()).ok()?.details;
    let info = details
        .iter()
        .find(|any| any.type_url == RetryInfo::type_url())?;
    let delay = RetryInfo::decode(info.value.as_slice()).ok()?.retry_delay?;
    Duration::try_from(delay).ok()
}

/// Returns the retry hint for a request that was shed by an overloaded server. Unlike rate limit hints, it includes
/// jitter and grows with the server's backlog, so it replaces the caller's own backoff.
#[must_use]
pub fn overload_delay(status: &Status) -> Option<Duration> {
    retry_after(status).filter(|_| mintmark_error_code(status) == Some(code::OVERLOADED))
}

/// Returns the denial if the status reports that this agent is banned or evicted.
#[must_use]
pub fn agent_denial(status: &Status) -> Option<AgentDenial> {
    if !matches!(
        status.code(),
        Code::PermissionDenied | Code::Unauthenticated
    ) {
        return None;
    }
    match mintmark_error_code(status)? {
        code::AGENT_BANNED => Some(AgentDenial::Banned),
        code::AGENT_NOT_ATTESTED => Some(AgentDenial::Evicted),
        _ => None,
    }
}

/// The caller has no identity or lacks the requested identity. The response is the same in both cases, so it reveals
/// nothing about other workloads (WLA-32). It starts with SPIRE's wording because clients match on it.
#[must_use]
pub fn no_identity() -> Status {
    let message = format!(
        "no identity issued ({}: no registration entry matches this process; \
         `mintmark explain --pid PID`, run as root, shows why)",
        code::NO_IDENTITY_ISSUED
    );
    with_details(Code::PermissionDenied, code::NO_IDENTITY_ISSUED, message)
}

/// Rejects a broker's request with a reason defined by the Broker API (section 4.8).
fn about_workload(grpc: Code, code: code::Code, reason: &str, text: &str) -> Status {
    // Clients may inspect only the first reason.
    let reasons = [
        (SPIFFE_DOMAIN, reason.to_owned()),
        (ERROR_DOMAIN, code.to_string()),
    ];
    with_error_infos(grpc, format!("{text} ({code})"), &reasons)
}

/// A broker's workload reference is invalid.
#[must_use]
pub fn reference_invalid(text: &str) -> Status {
    let code = code::REQUEST_MALFORMED;
    about_workload(
        Code::InvalidArgument,
        code,
        "WORKLOAD_REFERENCE_INVALID",
        text,
    )
}

/// The workload that a broker references does not exist or has exited.
#[must_use]
pub fn workload_not_found(text: &str) -> Status {
    let text = format!("workload not found: {text}");
    let code = code::WORKLOAD_NOT_FOUND;
    about_workload(Code::NotFound, code, "WORKLOAD_NOT_FOUND", &text)
}

/// The workload has no identity that the broker may fetch. The response does not reveal whether the workload has other
/// identities.
#[must_use]
pub fn workload_not_entitled() -> Status {
    let text =
        "no identity issued: the workload matches no registration entry that this broker may use";
    let code = code::NO_IDENTITY_ISSUED;
    about_workload(Code::PermissionDenied, code, "WORKLOAD_NOT_ENTITLED", text)
}

/// The caller is not a broker, or is not authorized for this request.
#[must_use]
pub fn broker_not_allowed(text: &str) -> Status {
    status_with_code(Code::PermissionDenied, code::BROKER_NOT_ALLOWED, text)
}

/// A broker exceeded its rate limit.
#[must_use]
pub fn too_many_broker_requests(broker: &str, wait: Duration) -> Status {
    let wait = wait.as_secs_f64();
    let text = format!("rate limit exceeded for {broker}; wait {wait:.1} s");
    let code = code::TOO_MANY_BROKER_REQUESTS;
    status_with_code(Code::ResourceExhausted, code, &text)
}

/// The person does not exist or has not granted a delegation to the caller.
#[must_use]
pub fn delegation_not_granted(person: &SpiffeId, programs: &[&str]) -> Status {
    let programs = programs.join(" or ");
    let message = format!(
        "no identity issued ({}: {person} has not authorized {programs} to act on their behalf at this service)",
        code::NO_IDENTITY_ISSUED
    );
    with_details(Code::PermissionDenied, code::NO_IDENTITY_ISSUED, message)
}

/// This agent is banned or evicted.
#[must_use]
pub fn agent_denied(denial: AgentDenial) -> Status {
    let (code, what) = match denial {
        AgentDenial::Banned => (code::LOCAL_AGENT_BANNED, "banned"),
        AgentDenial::Evicted => (code::LOCAL_AGENT_EVICTED, "evicted"),
    };
    let message = format!("no identity issued ({code}: the trust domain has {what} this agent)");
    with_details(Code::PermissionDenied, code, message)
}

/// The agent has not received an update yet.
#[must_use]
pub fn not_synced() -> Status {
    status_with_code(
        Code::Unavailable,
        code::NOT_SYNCED,
        "the agent has not heard from a server yet",
    )
}

/// A request field is invalid.
#[must_use]
pub fn malformed(text: &str) -> Status {
    status_with_code(Code::InvalidArgument, code::REQUEST_MALFORMED, text)
}

/// The requested feature is not supported.
#[must_use]
pub fn not_supported(feature: &str) -> Status {
    status_with_code(
        Code::Unimplemented,
        code::NOT_SUPPORTED,
        &format!("{feature} is not supported"),
    )
}

/// The SVID has not been issued yet.
#[must_use]
pub fn svid_not_ready(problem: &str) -> Status {
    let text = format!("the SVID has not been issued yet: {problem}");
    status_with_code(Code::Unavailable, code::SVID_NOT_ISSUED, &text)
}

#[must_use]
pub fn shutting_down() -> Status {
    status_with_code(
        Code::Unavailable,
        code::AGENT_SHUTTING_DOWN,
        "the agent is shutting down",
    )
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::connection::failure::Failure;

    pub(crate) fn denied(code: &str) -> Status {
        let reasons = [(ERROR_DOMAIN, code.to_owned())];
        with_error_infos(Code::PermissionDenied, code.to_owned(), &reasons)
    }

    fn with_hint(code: &str, delay: Duration) -> Status {
        let reasons = [(ERROR_DOMAIN, code.to_owned())];
        let status = with_error_infos(Code::ResourceExhausted, code.to_owned(), &reasons);
        let mut packed = RpcStatus::decode(status.details()).unwrap();
        let retry_delay = delay.try_into().ok();
        packed.details.push(to_any(&RetryInfo { retry_delay }));
        Status::with_details(status.code(), code, packed.encode_to_vec().into())
    }

    /// The status returned when a server sheds a request.
    pub(crate) fn overloaded(delay: Duration) -> Status {
        with_hint("MM-1311", delay)
    }

    #[test]
    fn a_server_without_a_certificate_is_not_said_to_deny_access() {
        use mintmark_identity::entropy::SystemEntropy;
        use mintmark_runtime::request_id::RequestId;
        let alert = rustls::Error::AlertReceived(rustls::AlertDescription::AccessDenied);
        let status = Status::from_error(Box::new(std::io::Error::other(alert)));
        let id = RequestId::draw(&SystemEntropy);
        let error = crate::issuer::IssueError::from_status(&status, id);
        assert!(error.is_temporary(), "{error}");
        assert!(error.message.contains("quorum"), "{error}");
        assert_eq!(Failure::classify(&status), Failure::Unreachable);
    }

    #[test]
    fn a_retry_hint_is_read_and_bounded() {
        let delay = Duration::from_millis(1_500);
        assert_eq!(overload_delay(&overloaded(delay)), Some(delay));
        let for_a_day = overloaded(Duration::from_secs(86_400));
        assert_eq!(retry_after(&for_a_day), Some(RETRY_HINT_MAX));
        assert_eq!(
            background_overload_delay(&for_a_day),
            Some(BACKGROUND_WAIT_MAX)
        );
        let rate_limited = with_hint("MM-1107", delay);
        assert_eq!(retry_after(&rate_limited), Some(delay));
        assert_eq!(overload_delay(&rate_limited), None);
        assert_eq!(retry_after(&no_identity()), None);
    }

    #[test]
    fn overload_is_temporary_and_neither_a_denial_nor_a_reason_to_fail_over() {
        let status = overloaded(Duration::from_secs(1));
        assert_eq!(agent_denial(&status), None);
        assert!(!is_svid_rejected(&status));
        assert!(matches!(Failure::classify(&status), Failure::Overloaded(_)));
        assert!(crate::issuer::IssueError::from_server(status.code(), "").is_temporary());
    }

    #[test]
    fn spires_phrase_comes_first_and_the_code_is_in_text_and_details() {
        let status = no_identity();
        assert!(status.message().starts_with("no identity issued (MM-2003"));
        assert_eq!(mintmark_error_code(&status).unwrap().to_string(), "MM-2003");
        assert_eq!(status.code(), Code::PermissionDenied);
    }

    #[test]
    fn a_status_without_our_details_has_no_code() {
        assert_eq!(mintmark_error_code(&Status::unavailable("x")), None);
        let garbage = Status::with_details(Code::Internal, "x", vec![1_u8, 2, 3].into());
        assert_eq!(mintmark_error_code(&garbage), None);
    }
}
