//! Follows the cluster's response to `cluster remove --compromised`, and lists what only the operator can do.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::party_names::PartyNames;
use mintmark_client::failure::{Failure, invalid_response_error};
use mintmark_client::notice::print_note;
use mintmark_client::time_format::format_unix_millis;
use mintmark_doctor::checks::exposure::exposure_lines;
use mintmark_doctor::checks::rotation::{REPLACE_ROOT, exposure, has_compromised_keys};
use mintmark_proto::mintmark::cluster::v1::{RemoveServerResponse, Status};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use tonic::transport::Channel;

use crate::command::authority::KEY_SET_NOTICE;
use crate::command::authority::pods::{RootChange, fetch_pod_notices};
use crate::command::authority::progress::{ProgressWatch, fetch_status, poll_status};
use crate::command::federation::partners::{AuthorityChange, fetch_notice};

pub const NOT_LEFT_YET: &str = "it will be removed once a majority of the other servers is reachable: see `mintmark cluster status`";
const ROTATE_MANUALLY: &str =
    "rotate all authorities that it had access to: `mintmark authority rotate --wait`";
const IN_PROGRESS: &str = "the cluster revokes its authorities and the trust-domain key within five minutes. Until then, no \
     node is safe,\nand `mintmark doctor` shows the progress as a critical finding";
/// How many polls without progress show that the remaining agents are offline.
const QUIET_POLLS: u32 = 5;

/// Returns the labelled lines that end the command's output.
pub async fn follow(
    node_id: u64,
    removed: &RemoveServerResponse,
    wait: bool,
    context: &Context,
) -> Result<Vec<(&'static str, String)>, Failure> {
    let fetched = if wait {
        Ok(Box::pin(wait_for_revocation(node_id, context)).await?)
    } else {
        Box::pin(fetch_status(context)).await
    };
    // The removal has succeeded, and may have stopped the server that this command was connected to.
    let Ok((channel, status)) = fetched else {
        let next = "run `mintmark doctor` on a remaining server, and continue with `mintmark help runbooks/compromise`";
        return Ok(vec![("next", next.to_owned())]);
    };
    let (label, outlook) = match &status.compromise {
        _ if wait => (
            "keys",
            "its authorities, the trust-domain key and the data key are replaced and revoked",
        ),
        _ if !removed.has_left => ("next", NOT_LEFT_YET),
        Some(_) => ("next", IN_PROGRESS),
        None => ("next", ROTATE_MANUALLY),
    };
    let mut lines = vec![(label, outlook.to_owned())];
    let stranded = status
        .compromise
        .as_ref()
        .map(|one| one.stranded_agents.as_slice());
    let lists = [
        removed.pinned_agents.as_slice(),
        stranded.unwrap_or_default(),
        exposure(&status).map_or(&[], |all| all.legacy_agents.as_slice()),
    ];
    let names = PartyNames::fetch(&channel, &status.members, &lists).await;
    lines.extend(manual_steps(&status, &removed.pinned_agents, &names));
    let change = AuthorityChange::Compromise(AuthorityKind::X509);
    let partners = fetch_notice(channel.clone(), change).await;
    lines.extend(partners.map(|notice| ("partners", notice)));
    lines.push(("verifiers", KEY_SET_NOTICE.to_owned()));
    lines.extend(fetch_pod_notices(channel, RootChange::Forced, context).await);
    lines.extend(exposure_lines(exposure(&status)));
    Ok(lines)
}

async fn wait_for_revocation(
    node_id: u64,
    context: &Context,
) -> Result<(Channel, Status), Failure> {
    print_note(
        "Ctrl-C stops only this command. The cluster continues, and `mintmark doctor` shows the progress",
    );
    let mut watch = ProgressWatch::default();
    loop {
        let (channel, status) = poll_status(context).await?;
        // A server that lags may not know of the compromise yet.
        if status.members.iter().any(|one| one.node_id == node_id) {
            watch.print(vec![format!("node {node_id}: {NOT_LEFT_YET}")]);
            continue;
        }
        let Some(compromise) = &status.compromise else {
            let what = "the server was removed, but this cluster must be upgraded before --wait can follow the revocation";
            return Err(invalid_response_error(what).with_next_step(ROTATE_MANUALLY));
        };
        if !has_compromised_keys(&status) {
            return Box::pin(wait_for_agents((channel, status), context)).await;
        }
        match &compromise.replacement {
            Some(running) => watch.print_rotation(&channel, &status.members, running).await,
            None => watch.print(vec![format!(
                "trust-domain key  waiting for servers: {}; one that stays down for four minutes is removed",
                status.trust_domain_key_waits_for.join(", ")
            )]),
        }
    }
}

/// Lets the connected agents acknowledge the revocation, so that only the others are listed as unsafe.
async fn wait_for_agents(
    mut latest: (Channel, Status),
    context: &Context,
) -> Result<(Channel, Status), Failure> {
    let unsafe_count = |status: &Status| {
        status
            .compromise
            .as_ref()
            .map_or(0, |one| one.stranded_agent_count)
    };
    let (mut fewest, mut quiet_polls) = (unsafe_count(&latest.1), 0);
    while fewest > 0 && quiet_polls < QUIET_POLLS {
        let polled = poll_status(context).await?;
        quiet_polls += 1;
        if unsafe_count(&polled.1) < fewest && !has_compromised_keys(&polled.1) {
            (fewest, quiet_polls) = (unsafe_count(&polled.1), 0);
            latest = polled;
        }
    }
    Ok(latest)
}

fn manual_steps(
    status: &Status,
    pinned_agents: &[String],
    names: &PartyNames,
) -> Vec<(&'static str, String)> {
    let set_pin = if has_compromised_keys(status) {
        "when the keys are revoked, set trust_domain_key to the `join pin` from `mintmark cluster status`".to_owned()
    } else {
        let pin = hex::encode(&status.trust_domain_key_pin);
        format!("set trust_domain_key = \"{pin}\"")
    };
    let mut steps = Vec::new();
    if !pinned_agents.is_empty() {
        let nodes = names.list(pinned_agents, 0);
        steps.push((
            "pins",
            format!("{set_pin} and restart the agent on\n{nodes}"),
        ));
    }
    let Some(compromise) = &status.compromise else {
        return steps;
    };
    if !compromise.stranded_agents.is_empty() {
        let nodes = names.list(&compromise.stranded_agents, compromise.stranded_agent_count);
        let text = format!(
            "{nodes}\nThese nodes are not safe yet: they still trust the stolen keys. On each, {set_pin}"
        );
        steps.push(("skipped", text));
    }
    if let Some(all) = exposure(status).filter(|all| all.legacy_agent_count > 0) {
        let nodes = names.list(&all.legacy_agents, all.legacy_agent_count);
        let text = format!(
            "{nodes}\nThese agents are older than release 0.6, and are not safe until they have the new pin"
        );
        steps.push(("old agents", text));
    }
    if compromise.root_trusted_until_ms != 0 {
        let until = format_unix_millis(compromise.root_trusted_until_ms);
        let text = format!(
            "workloads accept the stolen key until {until}. To end that sooner,\n{REPLACE_ROOT}"
        );
        steps.push(("upstream", text));
    }
    steps
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Compromise;

    use super::*;

    #[test]
    fn the_closing_list_is_short_and_never_has_the_stolen_pin() {
        let agents: Vec<String> = (0..5_000).map(|number| format!("node/{number}")).collect();
        for is_stolen in [false, true] {
            let status = Status {
                trust_domain_key_pin: vec![0xab; 32],
                trust_domain_key_outdated: is_stolen,
                compromise: Some(Compromise {
                    stranded_agents: agents.clone(),
                    root_trusted_until_ms: 1,
                    ..Compromise::default()
                }),
                ..Status::default()
            };
            let steps = manual_steps(&status, &agents, &PartyNames::default());
            let (labels, text): (Vec<&str>, String) = steps.into_iter().unzip();
            assert_eq!(labels, ["pins", "skipped", "upstream"]);
            assert_eq!(text.contains("abab"), !is_stolen);
            assert!(text.len() < 1_000, "{text}");
        }
    }
}
