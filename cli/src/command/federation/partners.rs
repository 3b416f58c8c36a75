//! Tells operators how a command will affect federation partners, before it changes anything.
//!
//! The bundle endpoint does not authenticate its clients, so partners are inferred from two sources: the federated
//! trust domains, and the addresses that poll the endpoint. If there are none of either, nothing is printed.

use mintmark_cli_common::federation::{SEND_INVITATION, name_partners};
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::notice::print_note;
use mintmark_proto::mintmark::federation::v1 as wire;
use mintmark_proto::mintmark::federation::v1::federation_client::FederationClient;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use tonic::transport::Channel;

/// How a command replaces the active authorities.
#[derive(Debug, Clone, Copy)]
pub enum AuthorityChange {
    /// The new authorities are not activated until partners have fetched them.
    Planned,
    /// A key may be compromised, so its replacement is activated immediately. The value is the kind of the compromised
    /// key, or X.509 if all keys are affected.
    Compromise(AuthorityKind),
}

/// Prints the effect of `change` on partners. This function never fails, so that it cannot delay an emergency response.
pub async fn announce_to_operator(channel: Channel, change: AuthorityChange) {
    if let Some(notice) = fetch_notice(channel, change).await {
        print_note(&notice);
    }
}

/// Describes the effect of `change` on partners, if there are any.
pub async fn fetch_notice(channel: Channel, change: AuthorityChange) -> Option<String> {
    let mut client = FederationClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let request = wire::ListDomainsRequest::default();
    let listed = Consistency::Local.send_request("list the federations", request, |request| {
        client.list_domains(request)
    });
    match listed.await {
        Ok(listed) => notice(&listed, change),
        Err(failure) => Some(format!(
            "warning: the effect on federation partners was not checked: {}",
            failure.reason()
        )),
    }
}

fn notice(listed: &wire::ListDomainsResponse, change: AuthorityChange) -> Option<String> {
    let own = listed.own_bundle.clone().unwrap_or_default();
    let domains = listed.domains.iter().map(|one| one.trust_domain.as_str());
    let partners = name_partners(domains, own.pollers.iter())?;
    Some(match change {
        AuthorityChange::Planned if own.activation_delay_seconds > 0 => format!(
            "new authorities wait up to {} s before they sign, so that federation partners can fetch them: {partners}. \
             If a key is compromised, do not wait: run `mintmark authority taint` on the active authorities",
            own.activation_delay_seconds
        ),
        AuthorityChange::Planned => format!(
            "warning: new authorities will not wait for federation partners: {partners}. If they verify this trust \
             domain's SVIDs, then afterwards {SEND_INVITATION}"
        ),
        AuthorityChange::Compromise(AuthorityKind::X509) if !own.has_stable_anchor => format!(
            "warning: this cuts off federation partners: {partners}. They will reject new SVIDs, and keep trusting the \
             compromised authority. Partners with Mintmark 0.6 or later recover at their next fetch, unless a server was \
             compromised. For the others, wait until the authority is revoked, and {SEND_INVITATION}"
        ),
        AuthorityChange::Compromise(_) => format!(
            "warning: federation partners may reject new SVIDs until their next fetch of the bundle: {partners}. They \
             need no new invitation, unless you also replace an upstream root"
        ),
    })
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::state::v1::BundlePoller;

    use super::*;

    const STOLEN: AuthorityChange = AuthorityChange::Compromise(AuthorityKind::X509);

    #[test]
    fn a_cluster_without_partners_gets_no_notice() {
        let listed = wire::ListDomainsResponse::default();
        assert_eq!(notice(&listed, AuthorityChange::Planned), None);
        assert_eq!(notice(&listed, STOLEN), None);
    }

    #[test]
    fn partners_are_named_and_need_an_invitation_only_if_their_anchor_changes_at_once() {
        let listed = |activation_delay_seconds, has_stable_anchor| wire::ListDomainsResponse {
            domains: vec![wire::Domain {
                trust_domain: "partner.test".to_owned(),
                ..wire::Domain::default()
            }],
            own_bundle: Some(wire::OwnBundle {
                pollers: vec![BundlePoller {
                    address: "192.0.2.7".to_owned(),
                    polled_at_ms: 1,
                }],
                activation_delay_seconds,
                has_stable_anchor,
            }),
            ..wire::ListDomainsResponse::default()
        };
        for (listed, change, needs_invitation) in [
            (listed(900, false), AuthorityChange::Planned, false),
            (listed(0, false), AuthorityChange::Planned, true),
            (listed(900, false), STOLEN, true),
            (listed(900, true), STOLEN, false),
            (
                listed(900, false),
                AuthorityChange::Compromise(AuthorityKind::Jwt),
                false,
            ),
        ] {
            let text = notice(&listed, change).unwrap();
            assert!(
                text.contains("partner.test") && text.contains("192.0.2.7"),
                "{text}"
            );
            assert_eq!(
                text.contains("federation invite"),
                needs_invitation,
                "{text}"
            );
        }
    }
}
