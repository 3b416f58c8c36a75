//! Workload API helpers for commands: locating the endpoint, converting errors and selecting an identity.

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code::{self, Code};
use mintmark_runtime::host::Host;
use mintmark_workload_api::client::Client;
use mintmark_workload_api::client::x509::{X509Identity, X509Update};
use mintmark_workload_api::endpoint::Endpoint;
use mintmark_workload_api::error::ClientError;
use nix::unistd::Uid;

use crate::connect::ConnectArgs;
use crate::failure::Failure;

/// Selects one of a process's identities.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdentityChoice {
    /// The first identity returned by the agent.
    First,
    /// The identity with this SPIFFE ID.
    Id(SpiffeId),
    /// The identity with this hint.
    Hint(String),
}

impl IdentityChoice {
    /// Returns the selected identity if it is in the update.
    pub fn select<'a>(&self, update: &'a X509Update) -> Option<&'a X509Identity> {
        update.identities.iter().find(|identity| match self {
            Self::First => true,
            Self::Id(id) => identity.spiffe_id == *id,
            Self::Hint(hint) => identity.hint == *hint,
        })
    }

    /// Builds the error for an update that lacks the selected identity.
    pub fn not_found_error(&self, update: &X509Update) -> Failure {
        let wanted = match self {
            Self::First => "an identity".to_owned(),
            Self::Id(id) => id.to_string(),
            Self::Hint(hint) => format!("an identity with the hint `{hint}`"),
        };
        let given = update.identities.iter().map(|one| match &*one.hint {
            "" => one.spiffe_id.to_string(),
            hint => format!("{} (hint `{hint}`)", one.spiffe_id),
        });
        let given: Vec<String> = given.collect();
        let what = format!("this process is not entitled to {wanted}");
        Failure::new(code::NOT_ENTITLED, what)
            .with_reason(format!("it is entitled to {}", given.join(", ")))
            .with_next_step("choose one of these, or list the entries with `mintmark entry list`")
    }
}

pub async fn client(connect_args: &ConnectArgs, host: &Host) -> Result<Client, Failure> {
    Client::connect(&endpoint(connect_args, host)?)
        .await
        .map_err(|e| workload_api_failure("reach the Workload API", &e))
}

pub fn endpoint(connect_args: &ConnectArgs, host: &Host) -> Result<Endpoint, Failure> {
    let address = connect_args.workload_api_address(host)?;
    address.parse().map_err(|e| {
        Failure::new(
            code::ENDPOINT_INVALID,
            format!("`{address}` is not a Workload API address"),
        )
        .with_cause(&e)
        .with_next_step("set SPIFFE_ENDPOINT_SOCKET, or pass --socket unix:///path")
    })
}

/// Returns true if the agent is rejecting all workloads because the agent itself has been banned or evicted.
pub fn is_agent_denied(reason: &str) -> bool {
    matches!(
        Code::find(reason),
        Some(code::LOCAL_AGENT_BANNED | code::LOCAL_AGENT_EVICTED)
    )
}

/// Converts a Workload API error to a failure with an exit code and a next step.
pub fn workload_api_failure(operation: &str, error: &ClientError) -> Failure {
    // Suggest the UID rather than the PID: this process will have exited, and the shell is a different process.
    let uid = Uid::effective();
    let mut ask =
        format!("see which identities this user receives, and why: mintmark explain --uid {uid}");
    if !uid.is_root() {
        ask.push_str(" (as root, unless you started the agent yourself)");
    }
    let (code, next) = match error {
        ClientError::NoAgent { .. } => (
            code::NO_AGENT,
            "run `mintmark doctor` to check whether the agent is running, or specify its socket with --socket or \
             SPIFFE_ENDPOINT_SOCKET; if `mintmark dev` is running, paste the `export` line that it printed into \
             this terminal",
        ),
        ClientError::NoIdentity(reason) if is_agent_denied(reason) => (
            code::NO_WORKLOAD_IDENTITY,
            "run `mintmark doctor` on this machine: it shows the command that restores the agent",
        ),
        ClientError::NoIdentity(_) => (code::NO_WORKLOAD_IDENTITY, ask.as_str()),
        // The agent appends this code to the errors that a wrong clock may have caused.
        ClientError::Unavailable(reason)
            if Code::find_all(reason).any(|code| code == code::WRONG_CLOCK) =>
        {
            (
                code::AGENT_UNAVAILABLE,
                code::WRONG_CLOCK.advice().unwrap_or_default(),
            )
        }
        // The advice comes from the agent's own error code.
        ClientError::Unavailable(_) => (code::AGENT_UNAVAILABLE, ""),
        ClientError::Timeout(_) | ClientError::Late(_) => (code::AGENT_TIMEOUT, ""),
        ClientError::NotLocal { .. } => (
            code::ENDPOINT_INVALID,
            "run the command on the agent's node, or specify a local socket with --socket",
        ),
        ClientError::Invalid(_) => (code::AGENT_REQUEST_INVALID, "see --help for usage"),
        ClientError::Unsupported(_) => (
            code::AGENT_FAILED,
            "specify the Workload API socket, such as unix:///run/mintmark/agent/public/api.sock: this one may \
             be the agent's admin socket",
        ),
        _ => (code::AGENT_FAILED, "see the agent's log"),
    };
    let failure = Failure::new(code, format!("cannot {operation}")).with_cause(error);
    if next.is_empty() {
        return failure;
    }
    failure.with_next_step(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;

    #[test]
    fn a_refusal_names_the_command_that_explains_it() {
        for (reason, command) in [
            (
                "no identity issued (MM-2003: no registration entry matches this process)",
                "explain --uid",
            ),
            (
                "no identity issued (MM-2011: the trust domain has banned this agent)",
                "`mintmark doctor`",
            ),
            (
                "no identity issued (MM-2012: the trust domain has evicted this agent)",
                "`mintmark doctor`",
            ),
        ] {
            let refused = ClientError::NoIdentity(reason.to_owned());
            let failure = workload_api_failure("fetch", &refused);
            assert_eq!(failure.exit(), Exit::Denied);
            let next = failure.next_step().unwrap_or_default();
            assert!(next.contains(command), "{failure}");
        }
    }
}
