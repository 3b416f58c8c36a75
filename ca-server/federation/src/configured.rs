//! Creates the federation relationships listed in the configuration file, as validated by `settings`.
//!
//! Each configured relationship is created only once. If an operator later changes or removes it, that takes precedence
//! over the file.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::partner_bundle::parse_bundle;
use mintmark_identity::text;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::mintmark::raft::v1::{Actor, PutFederation, Refusal, command};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::{FORMAT_RELEASE_0_3, State};
use tokio_util::sync::CancellationToken;

use super::fetch::describe_skipped_keys;
use super::refresh::warn_about_dropped_keys;
use super::settings::ConfiguredDomain;

/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Creates the configured relationships that have never existed in the cluster.
pub async fn begin_configured_federations(
    host: Host,
    consensus: Consensus,
    token: CancellationToken,
    mut domains: Vec<ConfiguredDomain>,
) {
    let mut schedule = PeriodicSchedule::new(RETRY_INTERVAL, LoopWaker::new(), token);
    while !domains.is_empty() && schedule.next().await {
        let knows_commands = |state: &State| state.format_version() >= FORMAT_RELEASE_0_3;
        // The state must be up to date to determine whether a relationship is new.
        let is_fresh = consensus.read_index().await.is_ok();
        if !is_fresh || !consensus.read(knows_commands) {
            continue;
        }
        let mut left = Vec::new();
        for domain in domains {
            if !begin(&host, &consensus, &domain).await {
                left.push(domain);
            }
        }
        domains = left;
    }
}

/// Creates one relationship. Returns false if it should be retried.
async fn begin(host: &Host, consensus: &Consensus, domain: &ConfiguredDomain) -> bool {
    let trust_domain = &domain.trust_domain;
    let known = |state: &State| state.federated_domain(trust_domain).cloned();
    if let Some(known) = consensus.read(known) {
        if known.endpoint() != Some(&domain.endpoint) {
            tracing::warn!(
                %trust_domain,
                "the cluster's bundle endpoint differs from this server's configuration; if the configuration is \
                 correct, run `mintmark federation create`"
            );
        }
        return true;
    }
    let bundle = domain.bundle.as_deref();
    let bundle = bundle.map(|path| read_bundle(&*host.disk, path, trust_domain));
    let bundle = match bundle.transpose() {
        Ok(bundle) => bundle,
        Err(problem) => {
            tracing::error!(%trust_domain, problem, "cannot use the configured bundle");
            return true;
        }
    };
    let body = command::Body::PutFederation(PutFederation {
        trust_domain: trust_domain.to_string(),
        endpoint: Some((&domain.endpoint).into()),
        bundle: bundle
            .map(|bundle| bundle.to_document())
            .unwrap_or_default(),
        condition: Condition::NeverKnown.into(),
        ..PutFederation::default()
    });
    let actor = Actor::server(consensus.node_id());
    match consensus.propose(body, actor, None).await {
        Err(error) => {
            tracing::debug!(%trust_domain, %error, "cannot create the federation yet");
            false
        }
        Ok(proposed) => {
            match proposed.result.refusal() {
                Refusal::Unspecified => {
                    tracing::info!(%trust_domain, "created the configured federation")
                }
                _ => tracing::warn!(
                    %trust_domain, reason = proposed.result.detail,
                    "the configuration lists a trust domain that this cluster does not federate with"
                ),
            }
            true
        }
    }
}

/// Reads a bundle file with PEM certificates or a SPIFFE bundle document.
///
/// # Errors
/// If the file cannot be read or parsed.
fn read_bundle(
    disk: &dyn Disk,
    path: &Path,
    trust_domain: &TrustDomain,
) -> Result<Arc<Bundle>, String> {
    let named = |problem: &dyn std::fmt::Display| format!("{}: {problem}", path.display());
    let content = disk.read(path).map_err(|error| named(&error))?;
    let text = text::decode_text(&content).map_err(|error| named(&error))?;
    let parsed = parse_bundle(trust_domain, &text);
    let (bundle, skipped_keys) = parsed.map_err(|problem| named(&problem))?;
    warn_about_dropped_keys(&bundle, &describe_skipped_keys(&skipped_keys));
    Ok(Arc::new(bundle))
}

#[cfg(test)]
mod tests;
