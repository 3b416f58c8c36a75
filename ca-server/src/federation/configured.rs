//! Creates the federation relationships listed in the configuration file, as validated by `settings`.
//!
//! The file creates each relationship only once. Later changes or removals by operators take precedence over it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::{pem, text};
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::mintmark::raft::v1::{Actor, PutFederation, Refusal, command};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};

use super::fetch::describe_skipped_keys;
use super::refresh::warn_about_dropped_keys;
use super::settings::ConfiguredDomain;
use crate::server_context::ServerContext;
use crate::state::{FORMAT_WITHDRAWALS, State};

/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Creates the configured relationships that the cluster has never had.
pub async fn begin_configured_federations(
    context: ServerContext,
    mut domains: Vec<ConfiguredDomain>,
) {
    let token = context.tasks.cancellation_token();
    let mut schedule = PeriodicSchedule::new(RETRY_INTERVAL, LoopWaker::new(), token);
    while !domains.is_empty() && schedule.next().await {
        let knows_commands = |state: &State| state.format_version() >= FORMAT_WITHDRAWALS;
        // Only an up-to-date state can show that a relationship is new.
        let is_fresh = context.consensus.read_index().await.is_ok();
        if !is_fresh || !context.consensus.read(knows_commands) {
            continue;
        }
        let mut left = Vec::new();
        for domain in domains {
            if !begin(&context, &domain).await {
                left.push(domain);
            }
        }
        domains = left;
    }
}

/// Creates one relationship. Returns false if it should be retried.
async fn begin(context: &ServerContext, domain: &ConfiguredDomain) -> bool {
    let trust_domain = &domain.trust_domain;
    let known = |state: &State| state.federated_domain(trust_domain).cloned();
    if let Some(known) = context.consensus.read(known) {
        if known.endpoint() != Some(&domain.endpoint) {
            tracing::warn!(
                %trust_domain,
                "the cluster fetches the bundle from another endpoint than this server's file says; if the file is right, run \
                 `mintmark federation accept`"
            );
        }
        return true;
    }
    let bundle = domain.bundle.as_deref();
    let bundle = bundle.map(|path| read_bundle(&*context.host.disk, path, trust_domain));
    let bundle = match bundle.transpose() {
        Ok(bundle) => bundle,
        Err(problem) => {
            tracing::error!(%trust_domain, problem, "the bundle that the configuration names cannot be used");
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
    let actor = Actor::server(context.keyring.node_id());
    match context.consensus.propose(body, actor, None).await {
        Err(error) => {
            tracing::debug!(%trust_domain, %error, "the federation does not begin yet");
            false
        }
        Ok(proposed) => {
            match proposed.result.refusal() {
                Refusal::Unspecified => {
                    tracing::info!(%trust_domain, "federated, as the configuration says")
                }
                _ => tracing::warn!(
                    %trust_domain, reason = proposed.result.detail,
                    "the configuration names a trust domain that this cluster does not federate with"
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
    let parsed = parse_bundle_with_skipped_keys(trust_domain, &text);
    let (bundle, skipped_keys) = parsed.map_err(|problem| named(&problem))?;
    warn_about_dropped_keys(&bundle, &skipped_keys);
    Ok(Arc::new(bundle))
}

/// Parses PEM certificates or a SPIFFE bundle document.
///
/// # Errors
/// If the text is in neither format, or has no usable keys.
pub fn parse_bundle(trust_domain: &TrustDomain, text: &str) -> Result<Bundle, String> {
    parse_bundle_with_skipped_keys(trust_domain, text).map(|(bundle, _)| bundle)
}

/// Like [`parse_bundle`], and also describes the keys of a document that are not in the bundle.
///
/// # Errors
/// If the text is in neither format, or has no usable keys.
pub fn parse_bundle_with_skipped_keys(
    trust_domain: &TrustDomain,
    text: &str,
) -> Result<(Bundle, Vec<String>), String> {
    if text.trim_start().starts_with('{') {
        let read = Bundle::from_document(trust_domain, text.as_bytes());
        let (bundle, skipped) = read.map_err(|error| error.to_string())?;
        return match (bundle.is_empty(), skipped.first()) {
            (true, Some(key)) => Err(format!("no key in it can be used: {}", key.reason)),
            (true, None) => Err("it has no keys".to_owned()),
            _ => Ok((bundle, describe_skipped_keys(&skipped))),
        };
    }
    let certificates = pem::parse_certificates(text.as_bytes()).map_err(|e| e.to_string())?;
    if certificates.is_empty() {
        return Err("it is neither a SPIFFE bundle nor PEM certificates".to_owned());
    }
    let mut bundle = Bundle::empty(trust_domain.clone());
    for certificate in certificates {
        let anchor = BundleCertificate::parse(&certificate);
        bundle.x509.push(anchor.map_err(|error| error.to_string())?);
    }
    Ok((bundle, Vec::new()))
}

#[cfg(test)]
mod tests;
