//! Tells operators how long ztunnel and pods keep an old root or certificate, because servers cannot push to them.

use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::state::v1::Authority;
use tonic::transport::Channel;

use super::known_authorities;

const RESTART_ZTUNNEL: &str = "`kubectl -n NAMESPACE rollout restart daemonset/ztunnel`";

/// What happened to an X.509 authority.
#[derive(Debug, Clone, Copy)]
pub enum RootChange {
    /// A rotation withdrew it after the pods' certificates had expired, at this time if that is known.
    Rotated(Option<Timestamp>),
    /// It is tainted or revoked without waiting for pods.
    Forced,
}

/// Returns labelled lines for a command's output. There are none if no pod or proxy has a valid certificate.
pub async fn fetch_pod_notices(
    channel: Channel,
    change: RootChange,
    context: &Context,
) -> Vec<(&'static str, String)> {
    let authorities = Box::pin(known_authorities(&mut ClusterClient::new(channel))).await;
    pod_notices(&authorities, change, context.now())
}

/// Returns when the last certificate of any pod or proxy expires, or `None` if none is valid.
pub fn last_pod_expiry(authorities: &[Authority], now: Timestamp) -> Option<Timestamp> {
    authorities
        .iter()
        .filter_map(|one| pod_expiry(one, now))
        .max()
}

fn pod_expiry(authority: &Authority, now: Timestamp) -> Option<Timestamp> {
    let expiry = Timestamp::from_unix_millis(authority.last_pod_svid_not_after_ms);
    (now < expiry).then_some(expiry)
}

pub(super) fn pod_notices(
    authorities: &[Authority],
    change: RootChange,
    now: Timestamp,
) -> Vec<(&'static str, String)> {
    let Some(last_expiry) = last_pod_expiry(authorities, now) else {
        return Vec::new();
    };
    let in_use = authorities
        .iter()
        .filter(|one| pod_expiry(one, now).is_some());
    let proxy_ttl = in_use.map(|one| one.proxy_svid_ttl_seconds).max();
    let proxy_ttl = Duration::from_secs(proxy_ttl.unwrap_or(0));
    let mut notices = Vec::new();
    match change {
        RootChange::Rotated(at) => {
            let until = at
                .unwrap_or(now)
                .saturating_add(proxy_ttl)
                .floor_to_second();
            if !proxy_ttl.is_zero() && now < until {
                let text = format!(
                    "it trusts the old root until its next renewal, by {until} at the latest. To end that now, \
                     run\n{RESTART_ZTUNNEL}"
                );
                notices.push(("ztunnel", text));
            }
        }
        RootChange::Forced => {
            if !proxy_ttl.is_zero() {
                let text = format!(
                    "it keeps its current roots and certificates until its next renewal, by {last_expiry} at the latest, \
                     and\nconnections between nodes can fail meanwhile. Once the authority is revoked, run\n{RESTART_ZTUNNEL}"
                );
                notices.push(("ztunnel", text));
            }
            let text = format!(
                "pods with Pod Certificates or Istio sidecars keep their current certificates until {last_expiry} at the \
                 latest.\nPeers reject those of a revoked authority: recreate these pods once its successor is active"
            );
            notices.push(("pods", text));
        }
    }
    notices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notice_gives_the_time_and_the_remedy_while_the_old_state_can_last() {
        let notices = |change, proxy_svid_ttl_seconds, now| {
            let authority = Authority {
                last_pod_svid_not_after_ms: 7_200_000,
                proxy_svid_ttl_seconds,
                ..Authority::default()
            };
            pod_notices(&[authority], change, Timestamp::from_unix_secs(now))
        };
        let rotated = RootChange::Rotated(Some(Timestamp::UNIX_EPOCH));
        for (change, until) in [(rotated, "01:00:00"), (RootChange::Forced, "02:00:00")] {
            let (_, text) = notices(change, 3_600, 1).remove(0);
            assert!(
                text.contains(until) && text.contains(RESTART_ZTUNNEL),
                "{text}"
            );
        }
        assert!(notices(rotated, 3_600, 3_600).is_empty());
        assert!(notices(rotated, 0, 1).is_empty());
        assert_eq!(notices(RootChange::Forced, 0, 1).remove(0).0, "pods");
        assert!(notices(RootChange::Forced, 3_600, 7_200).is_empty());
    }
}
