//! Reports the outcome of a restore or a recovery, and the steps that remain.

use std::path::Path;

use mintmark_backup::restore::RestoreReport;
use mintmark_backup::restore::denials::LostDenial;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_state::State;

use super::manual_steps::{describe_manual_denials, manual_steps};

/// Warns if the new epoch will set cluster time back.
pub fn warn_about_time_reset(state: &State, now: Timestamp) {
    if state.is_time_ahead_of(now) {
        print_note(&format!(
            "warning: the new epoch resets the cluster's time from {} to this machine's time, {now}, and revokes the \
             authorities that are not yet valid ({}). See `mintmark help runbooks/wrong-clock`",
            state.last_command_time(),
            state.future_authorities(now).count()
        ));
    }
}

pub fn print_restore_report(
    report: &RestoreReport,
    config: &Path,
    context: &Context,
) -> Result<(), Failure> {
    let repeated = report.replayed_denial_count;
    let result = record! {
        "epoch": report.epoch => label("epoch");
        "node_id": report.node_id;
        "known_until": report.known_until.to_string() => label("state of");
        "entries": report.entries => label("entries");
        "agents": report.agents => label("agents");
        "repeated_denials": repeated => label("revocations"), text(format!("{repeated} reapplied"));
        "trust_domain_key_pin": hex::encode(report.pin) => label("join pin");
    };
    let next = format!(
        "start the server with `{}`, then add more servers with `mintmark token server`. Agents reconnect \
         automatically",
        DaemonRole::Server.start_command(config)
    );
    context
        .output
        .print_record(&with_remaining_steps(result, &report.manual_denials, &next))
}

/// Appends the denials that require manual follow-up, and the next step.
pub fn with_remaining_steps(result: Record, manual: &[LostDenial], next: &str) -> Record {
    let mut result =
        result.and(record! { "by_hand": describe_manual_denials(manual) => omit_empty });
    for step in manual_steps(manual) {
        result = result.and(record! { _: step => label("by hand") });
    }
    result.and(record! { _: next => label("next") })
}

pub fn restore_failure(error: &dyn std::error::Error) -> Failure {
    Failure::new("MM-3555", Exit::Failure, "the cluster was not restored").with_cause(error)
}
