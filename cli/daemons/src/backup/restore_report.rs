//! Reports the outcome of a restore or a recovery, and the steps that remain.

use std::io::{self, BufRead, IsTerminal as _};
use std::path::Path;

use mintmark_backup::restore::RestoreReport;
use mintmark_backup::restore::denials::LostDenial;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_state::State;

use super::manual_steps::{describe_manual_denials, manual_steps};

/// Warns if the new epoch will set cluster time back, and asks for confirmation on a terminal. Only the operator knows
/// whether the data is ahead or this machine's clock is behind.
pub fn confirm_time_reset(state: &State, now: Timestamp, is_dry_run: bool) -> Result<(), Failure> {
    if !state.is_time_ahead_of(now) {
        return Ok(());
    }
    print_note(&format!(
        "warning: the new epoch resets the cluster's time from {} to this machine's time, {now}, and revokes the \
         authorities that are not yet valid ({}). See `mintmark help runbooks/wrong-clock`",
        state.last_command_time(),
        state.future_authorities(now).count()
    ));
    if is_dry_run || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(());
    }
    print_note(&format!("Is {now} the correct time in UTC? [y/N]"));
    read_time_confirmation(io::stdin().lock())
}

fn read_time_confirmation(input: impl BufRead) -> Result<(), Failure> {
    let answer = input
        .lines()
        .next()
        .and_then(Result::ok)
        .unwrap_or_default();
    if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        return Ok(());
    }
    let cause = io::Error::other("you did not confirm this machine's time");
    Err(restore_failure(&cause).with_next_step("correct the clock, then run the command again"))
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
    Failure::new(code::RESTORE_FAILED, "the cluster was not restored").with_cause(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_yes_confirms_the_time() {
        let answers = ["y\n", " Yes\n", "n\n", "\ny\n", ""];
        let confirmed = answers.map(|answer| read_time_confirmation(answer.as_bytes()).is_ok());
        assert_eq!(confirmed, [true, true, false, false, false]);
    }
}
