//! Tells the operator how long a withdrawal takes for Pod Certificates and Istio proxies, which cannot be notified.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::names::reads_cluster_wide;
use mintmark_client::connect::send_request;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::{
    ListAuthoritiesRequest, cluster_client::ClusterClient,
};
use mintmark_proto::mintmark::signin::v1::{WhoAmIRequest, sign_in_client::SignInClient};
use mintmark_proto::mintmark::state::v1::Authority;
use tonic::transport::Channel;

use super::authority::pods::last_pod_expiry;

/// The kind of object that a command has withdrawn.
#[derive(Clone, Copy, Debug)]
pub enum Withdrawn {
    Agent,
    Entry,
    Federation,
}

/// Prints a note if pods hold certificates that did not come from an agent. The withdrawal has already succeeded, so a
/// failed lookup is not an error.
pub async fn print_delays(withdrawn: Withdrawn, channel: Channel, context: &Context) {
    if context.output.is_machine_readable() {
        return;
    }
    let authorities = readable_authorities(channel).await;
    if let Some(note) = describe_delays(withdrawn, authorities.as_deref(), context.now()) {
        print_note(&note);
    }
}

/// Lists the authorities, unless the caller's roles forbid it. The attempt would then be audited as a denial.
pub async fn readable_authorities(channel: Channel) -> Option<Vec<Authority>> {
    let mut sign_in = SignInClient::new(channel.clone());
    let request = sign_in.who_am_i(WhoAmIRequest {});
    let who = send_request("identify the caller", request).await.ok()?;
    if !reads_cluster_wide(&who.roles) {
        return None;
    }
    let mut cluster = ClusterClient::new(channel);
    let request = cluster.list_authorities(ListAuthoritiesRequest {});
    let response = send_request("list the authorities", request).await.ok()?;
    Some(response.authorities)
}

pub fn describe_delays(
    withdrawn: Withdrawn,
    authorities: Option<&[Authority]>,
    now: Timestamp,
) -> Option<String> {
    let until = match authorities {
        Some(authorities) => format!("{} at the latest", last_pod_expiry(authorities, now)?),
        None => "they expire".to_owned(),
    };
    let pods = match withdrawn {
        Withdrawn::Agent => "the pods on this node",
        Withdrawn::Entry => "the pods with this identity",
        Withdrawn::Federation => {
            let note = "Pods that mount this trust domain's ClusterTrustBundle with `optional: true` lose it within \
                90 seconds. Others trust it for as long as they run: remove the volume and recreate them.";
            return Some(note.to_owned());
        }
    };
    Some(format!(
        "Pods that use Pod Certificates or Istio's CA API (ztunnel) cannot be notified, and keep their certificates \
         until {until}. To end that sooner, delete {pods}."
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_note_gives_the_last_expiry_and_appears_only_while_pods_have_certificates() {
        let authorities = [0, 9_000, 5_000].map(|at| Authority {
            last_pod_svid_not_after_ms: at,
            ..Authority::default()
        });
        let at = Timestamp::from_unix_secs;
        for (withdrawn, expected) in [
            (Withdrawn::Agent, at(9).to_string()),
            (Withdrawn::Entry, at(9).to_string()),
            (Withdrawn::Federation, "recreate them".to_owned()),
        ] {
            let note = |now| describe_delays(withdrawn, Some(authorities.as_slice()), at(now));
            assert!(note(1).unwrap().contains(&expected));
            assert_eq!(note(10), None);
            assert!(describe_delays(withdrawn, None, at(1)).is_some());
        }
    }
}
