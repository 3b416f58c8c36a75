//! Detects an agent that stopped because it was banned or evicted, in which case restarting it will not help. Only the
//! end of the agent's log is examined.

use std::path::Path;

use mintmark_cli_common::daemon_role::{DaemonRole, is_systemd_service};
use mintmark_cli_common::exit_message::{final_error_code, read_exit_message};
use mintmark_client::installation::Installation;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_proto::code;
use mintmark_runtime::host::Host;

use crate::dev_cluster::existing_cluster::ExistingDevCluster;
use crate::dev_cluster::layout::AGENT_NAME;
use crate::service::last_exit_code;

/// Returns a finding if the stopped agent with this configuration was banned or evicted.
pub fn finding(config_path: &Path, needs_token: bool, host: &Host) -> Option<Finding> {
    let folder = config_path.parent()?;
    let cluster = folder
        .parent()
        .and_then(|root| ExistingDevCluster::find(root, host));
    let own = Installation::find(folder, &*host.disk);
    let log = match (&cluster, &own) {
        (Some(cluster), _) => Some(cluster.layout.log_path(AGENT_NAME)),
        (None, Some(own)) => Some(own.agent_paths().log_file()),
        _ => None,
    };
    let reason = match log {
        Some(log) => denial(&read_exit_message(&log, &*host.disk))?,
        None if is_systemd_service(config_path)
            && last_exit_code(DaemonRole::Agent)
                == Some(code::LOCAL_AGENT_BANNED.exit_status().into()) =>
        {
            "it was banned or evicted"
        }
        None => return None,
    };
    let start = DaemonRole::Agent.start_command(config_path);
    let what = format!("the agent is not running: {reason}");
    let finding = Finding::new("running", Severity::Critical, what);
    if !needs_token {
        let fix = format!(
            "lift any ban with `mintmark agent delete ID` on a server, then run `{start}` on this node"
        );
        return Some(
            finding
                .with_reason("the agent does not restart automatically")
                .fix(fix),
        );
    }
    let fix = match cluster {
        Some(cluster) if cluster.is_supervisor_running(host) => cluster.new_token_command(),
        Some(cluster) => format!("{} && {start}", cluster.new_token_command()),
        None => "run `mintmark token create --spiffe-id NAME` on a server, with this node's previous name, then run the command that it prints on this node"
            .to_owned(),
    };
    Some(
        finding
            .with_reason("a banned or evicted agent needs a new join token to rejoin")
            .fix(fix),
    )
}

/// Extracts the denial from the end of an agent's log. If the denial is not the last message, the agent has since been
/// restarted and the denial is ignored.
fn denial(last_words: &str) -> Option<&'static str> {
    let mut lines = last_words.lines();
    let reason = match final_error_code(lines.next()?)? {
        code::LOCAL_AGENT_BANNED => "it is banned",
        code::LOCAL_AGENT_EVICTED => "it was evicted",
        _ => return None,
    };
    lines.all(|line| line.starts_with(' ')).then_some(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_words_of_an_agent_say_that_it_was_denied() {
        let banned = "error[MM-2011]: the agent cannot continue\n  next: a token";
        assert_eq!(denial(banned), Some("it is banned"));
        let later = format!("{banned}\n2026-12-22T10:00:00Z INFO the agent runs");
        assert_eq!(denial(&later), None);
        assert_eq!(denial("error[MM-2026]: another trust domain"), None);
        assert_eq!(denial(""), None);
    }
}
