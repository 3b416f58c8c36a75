//! Checks that the names of registration entries yield usable certificates.

use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_cli_common::summary::summarize;
use mintmark_client::BoxFuture;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_identity::entry::KeyType;
use mintmark_identity::svid::x509::names::{NameRules, describe_ip_address};
use mintmark_proto::convert::name_rules::name_rules;
use mintmark_proto::mintmark::cluster::v1::ListAuthoritiesRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use tonic::transport::Channel;

use super::entries::{ScannedEntries, scan};
use crate::finding::{CLUSTER_SUBJECT, Finding, Severity};

/// Fetches the rules of the cluster's authorities. Without a response there are none, and other checks report why.
pub fn fetch_name_rules(channel: Channel) -> BoxFuture<'static, NameRules> {
    Box::pin(async move {
        let mut client = ClusterClient::new(channel);
        let asked = Consistency::Local.to_request(ListAuthoritiesRequest {});
        let listed = send_request("list the authorities", client.list_authorities(asked)).await;
        name_rules(&listed.unwrap_or_default().authorities)
    })
}

/// Checks the cluster's entries against the name constraints of a CA that it may not use yet.
pub fn check_constraints(channel: Channel, rules: &NameRules) -> BoxFuture<'_, Vec<Finding>> {
    Box::pin(async move {
        if !rules.has_constraints() {
            return Vec::new();
        }
        let scanned = scan(channel).await;
        let mut found = findings(&scanned, rules);
        if scanned.interruption.is_some() {
            let count = scanned.entries.len();
            let what = format!(
                "the upstream CA has name constraints, but only {count} entries could be read and checked against them"
            );
            found.push(Finding::new("entry-names", Severity::Info, what).about(CLUSTER_SUBJECT));
        }
        found
    })
}

pub(super) fn findings(scanned: &ScannedEntries, rules: &NameRules) -> Vec<Finding> {
    let (mut unsignable, mut unmatchable) = (Vec::new(), Vec::new());
    for entry in &scanned.entries {
        let id = entry
            .spiffe_id
            .as_ref()
            .map(spiffe_id_from_wire)
            .unwrap_or_default();
        let is_ml_dsa = entry.key_type == KeyType::MlDsa65.as_str();
        if let Err(problem) = rules.check(&id, &entry.dns_names, is_ml_dsa) {
            unsignable.push((&entry.id, format!("{id}: {problem}")));
        } else if let Some(problem) = describe_ip_address(&entry.dns_names) {
            unmatchable.push((&entry.id, format!("{id}: {problem}")));
        }
    }
    let found = [
        finding(
            &unsignable,
            "under this CA, the entry's X.509-SVIDs are neither issued nor renewed",
        ),
        finding(
            &unmatchable,
            "clients that connect to the address reject the certificate",
        ),
    ];
    found.into_iter().flatten().collect()
}

fn finding(problems_by_entry: &[(&String, String)], why: &'static str) -> Option<Finding> {
    let ((id, problem), others) = problems_by_entry.split_first()?;
    let mut what = format!("entry {id} for {problem}");
    if !others.is_empty() {
        let others = Vec::from_iter(others.iter().map(|(id, _)| (*id).clone()));
        what.push_str(&format!(" (also affected: {})", summarize(&others, ", ")));
    }
    let fix = format!(
        "run `mintmark entry update {id}` with `--dns-name NAME` for each name to keep, or `--dns-name=` for none"
    );
    Some(
        Finding::new("entry-names", Severity::Warning, what)
            .with_reason(why)
            .fix(fix)
            .about(CLUSTER_SUBJECT),
    )
}
