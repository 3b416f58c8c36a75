//! The checks that need only a server's API, and therefore also work on a remote cluster.

pub mod agents;
mod audit_archive;
mod audit_disk;
mod authorities;
mod backups;
mod cluster;
mod credentials;
pub mod daemon;
mod entries;
pub mod entry_names;
pub mod exposure;
mod federation;
mod issuance;
mod issuer;
mod kek_copies;
mod limits;
pub mod members;
pub mod nodes;
mod notices;
mod quorum;
mod replication;
mod requests;
pub mod rotation;
mod token_issuers;

use std::path::Path;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_client::BoxFuture;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failover::{HEALTH_CHECK_TIMEOUT, is_frozen};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use tonic::transport::Channel;

use self::daemon::failed_request_finding;
use crate::cluster_probe::diagnostic_status_request;
use crate::finding::{CLUSTER_SUBJECT, Finding, KEK_LOCATION_HINT, Severity};

/// Checks the status that a server reports for itself and its cluster. For a local server, `local_config_and_kek_hint`
/// contains its configuration file and the location of its key-encryption key.
pub fn check_cluster<'a>(
    channel: Channel,
    local_config_and_kek_hint: Option<(&'a Path, &'a str)>,
    context: &'a Context,
) -> BoxFuture<'a, Vec<Finding>> {
    Box::pin(async move {
        let now = context.now();
        let (path, key) = local_config_and_kek_hint.unwrap_or((Path::new(""), KEK_LOCATION_HINT));
        let restart = match local_config_and_kek_hint {
            Some(_) => DaemonRole::Server.restart_command(path),
            None => "restart the server".to_owned(),
        };
        if is_frozen(channel.clone()).await {
            let seconds = HEALTH_CHECK_TIMEOUT.as_secs();
            let what = format!(
                "it is unresponsive: it accepts connections, but sent nothing for {seconds} s"
            );
            return vec![Finding::new("running", Severity::Critical, what).fix(restart)];
        }
        let mut client = ClusterClient::new(channel.clone());
        let asked = client.get_status(diagnostic_status_request());
        let status = match send_request("get the status", asked).await {
            Ok(status) => status,
            Err(failure) => return vec![failed_request_finding(&failure, &restart)],
        };
        let mut findings = quorum::quorum_findings(&status, path).to_vec();
        let lacks_quorum = |one: &Finding| one.id == "quorum" && one.severity == Severity::Critical;
        let has_quorum = !findings.iter().any(lacks_quorum);
        findings.extend(cluster::cluster_findings(&status, now, &restart, key, path));
        findings.extend(members::member_findings(&status));
        findings.extend(audit_archive::finding(&status));
        findings.extend(audit_archive::store_findings(&status));
        findings.extend(agents::findings(channel.clone(), &status, has_quorum, path, now).await);
        if let Some(settings) = &status.settings {
            let scanned = entries::scan(channel.clone()).await;
            findings.extend(entries::ttl_finding(&scanned, settings));
            let rules = entry_names::fetch_name_rules(channel.clone()).await;
            findings.extend(entry_names::findings(&scanned, &rules));
            let host = &context.host;
            findings.extend(issuer::findings(channel.clone(), settings, &scanned, host).await);
        }
        // A local read also works without a quorum.
        let asked = Consistency::Local.to_request(wire::ListAuthoritiesRequest {});
        match send_request("list the authorities", client.list_authorities(asked)).await {
            Ok(listed) => findings.extend(authorities::authority_findings(&listed, &status, now)),
            Err(failure) => findings.push(failed_request_finding(&failure, &restart)),
        }
        findings.extend(rotation::findings(&channel, &status).await);
        if has_quorum {
            findings.extend(requests::findings(channel.clone()).await);
        }
        findings.extend(token_issuers::findings(channel.clone()).await);
        findings.extend(federation::findings(channel, now).await);
        notices::add_cluster_notices(
            &mut findings,
            &status,
            &DaemonRole::Server.stop_command(path),
        );
        if local_config_and_kek_hint.is_some() {
            return findings;
        }
        let mut members = status.members.iter();
        let answers = members.find(|member| member.node_id == status.node_id);
        let name = answers.map_or(CLUSTER_SUBJECT, |member| member.name.as_str());
        let findings = findings.into_iter();
        findings
            .map(|one| one.about_unless_cluster_wide(name).for_another_machine())
            .collect()
    })
}
