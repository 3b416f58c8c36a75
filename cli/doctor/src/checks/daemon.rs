//! Findings that apply to servers and agents alike.

use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_client::failure::{Exit, Failure};
use mintmark_proto::code;

use crate::finding::{Finding, Severity};

/// Checks that the running daemon's version matches the installed release.
pub fn release_finding(role: DaemonRole, running: &str, restart: &str) -> Finding {
    let (daemon, own) = (role.name(), env!("CARGO_PKG_VERSION"));
    if running == own {
        return Finding::ok("release", format!("the {daemon} runs this release, {own}"));
    }
    let what = format!("the {daemon} runs {running}, but {own} is installed");
    Finding::new("release", Severity::Warning, what)
        .with_reason("an upgrade takes effect when the daemon restarts")
        .fix(restart)
}

/// Returns the finding for a failed status request. A permission error is only informational, since the server did
/// respond.
pub fn failed_request_finding(failure: &Failure, restart: &str) -> Finding {
    let reason = failure.reason();
    if failure.exit() == Exit::Denied {
        let what = format!(
            "it is reachable, but you are not authorized to read the cluster's status: {reason}"
        );
        return Finding::new("running", Severity::Info, what).fix(
            "ask an operator with the auditor, security or admin role to run `mintmark doctor`",
        );
    }
    // Servers before release 0.6 return the general code.
    if let Some(code::ROLE_UNCONFIRMED | code::STALE) = failure.daemon_code() {
        return Finding::new("quorum", Severity::Critical, reason)
            .with_reason("without a quorum, nothing is issued and roles do not work; restarting this server does not help")
            .fix(
                "start the servers that it cannot reach, or restore the network between them. For all other checks, \
                 run `mintmark doctor` as root on a server",
            );
    }
    let what = format!("it is not responding: {reason}");
    Finding::new("running", Severity::Critical, what).fix(restart)
}

pub(super) fn with_panic_advice(finding: Finding) -> Finding {
    finding
        .with_reason("this is a bug in Mintmark; the daemon keeps running, and restarts the task or fails only that request")
        .fix("report the lines with `panic` in the daemon's log; if they recur, remove the task's feature from the configuration")
}

pub(super) fn with_expiry_advice(finding: Finding) -> Finding {
    finding
        .with_reason("connections, attestations or sign-ins that depend on it may fail after that time")
        .fix("replace it, as `mintmark help runbooks/expiry` describes; the warning ends without a restart")
}
