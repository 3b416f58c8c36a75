//! Reports the outcome of changes to the post-quantum settings.

use mintmark_cli_common::summary::summarize;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_doctor::checks::agents::fetch_agents;
use mintmark_proto::mintmark::cluster::v1::{AgentSight, ChangeSettingsRequest};
use mintmark_proto::mintmark::state::v1::{PqMode, Settings};
use mintmark_records::agent_version::supports_ml_dsa;
use tonic::transport::Channel;

/// Fails if an older server ignored the requirement, so that no script assumes that it is enforced.
pub fn check_requirement_stored(
    request: &ChangeSettingsRequest,
    after: &Settings,
) -> Result<(), Failure> {
    if !request.require_post_quantum() || after.require_post_quantum {
        return Ok(());
    }
    let status = tonic::Status::failed_precondition(
        "this server runs an older release, and ignored the setting",
    );
    Err(
        Failure::from_status("require post-quantum callers", &status)
            .with_next_step("upgrade all servers, then run `mintmark cluster finish-upgrade`"),
    )
}

pub fn explain_requirement() {
    print_note(
        "servers now refuse classical agents and operators. Older sessions need `mintmark login`, and minted identities \
         need --key-type ml-dsa-65. To undo this, run `mintmark cluster settings --require-post-quantum=false` on a server",
    );
}

/// Prints what happens next, and which agents stay classical.
pub async fn explain_change(before: PqMode, after: PqMode, channel: &Channel) {
    if after != PqMode::Full {
        if before == PqMode::Full {
            print_note(
                "servers, agents and operators return to classical keys. The ML-DSA root stays in the bundle until \
                 its authority's SVIDs have expired; `mintmark authority rotate` removes it sooner",
            );
        }
        return;
    }
    print_note(
        "servers, agents and operators use ML-DSA-65 once an authority with an ML-DSA root is active; \
         `mintmark report crypto` shows the progress. Workloads keep their keys until their entries have \
         --key-type ml-dsa-65",
    );
    print_note(
        "upgrade the CLI together with each agent: `x509 fetch` and `x509 verify` of release 0.4 fail on a bundle \
         with an ML-DSA root",
    );
    let (mut agents, failure) = fetch_agents(channel, |_| false).await;
    agents.retain(|agent| !agent.departed);
    let classical = Vec::from_iter(agents.iter().filter_map(describe_if_classical));
    if !classical.is_empty() {
        print_note(&format!(
            "warning: these agents keep working with classical keys, and their workloads can neither use nor verify \
             ML-DSA SVIDs: {}",
            summarize(&classical, ", ")
        ));
    }
    if failure.is_some() {
        print_note(
            "not all agents were checked; `mintmark agent list -o wide` shows which are post-quantum",
        );
    }
}

fn describe_if_classical(agent: &AgentSight) -> Option<String> {
    let version = &agent.agent_version;
    let kind = match supports_ml_dsa(version) {
        _ if agent.post_quantum => return None,
        _ if !agent.streams => "SPIRE, or not connected yet".to_owned(),
        Some(true) => return None,
        Some(false) => format!("release {version}"),
        None => "unknown release".to_owned(),
    };
    Some(format!("{} ({kind})", agent.agent_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_agents_and_spire_agents_are_listed() {
        for (version, streams, expected) in [
            ("0.5.0", true, None),
            ("0.10.1-rc.1", true, None),
            ("0.4.0", true, Some("a (release 0.4.0)")),
            ("", true, Some("a (unknown release)")),
            ("1.15.3", false, Some("a (SPIRE, or not connected yet)")),
        ] {
            let agent = AgentSight {
                agent_id: "a".to_owned(),
                agent_version: version.to_owned(),
                streams,
                ..AgentSight::default()
            };
            assert_eq!(describe_if_classical(&agent).as_deref(), expected);
        }
    }
}
