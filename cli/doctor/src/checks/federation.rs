//! Checks that the bundles of federated trust domains are fresh and usable.

use std::time::Duration;

use mintmark_cli_common::federation::{list_domains, missing_ml_dsa_fix};
use mintmark_client::consistency::Consistency;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::legacy_messages::is_trust_problem;
use mintmark_proto::mintmark::federation::v1::Domain;
use tonic::transport::Channel;

use crate::finding::{Finding, Severity};

/// How long an endpoint may be unreachable before a warning is reported. The delay allows for restarts.
const OUTAGE_MAX: Duration = Duration::from_mins(10);

/// Returns the findings for all federated trust domains.
pub async fn findings(channel: Channel, now: Timestamp) -> Vec<Finding> {
    let domains = match list_domains(channel, Consistency::Local).await {
        Ok(domains) => domains,
        Err(failure) => {
            let what = format!("federations were not checked: {}", failure.reason());
            return vec![Finding::new("federation", Severity::Info, what)];
        }
    };
    let check = |domain| {
        [
            fetch_finding(domain, now),
            keys_finding(domain),
            ml_dsa_finding(domain),
        ]
    };
    domains.iter().flat_map(check).flatten().collect()
}

fn fetch_finding(status: &Domain, now: Timestamp) -> Option<Finding> {
    let (domain, problem) = (&status.trust_domain, &status.problem);
    if status.failing_since_ms == 0 {
        return None;
    }
    let since = Timestamp::from_unix_millis(status.failing_since_ms);
    let what = format!("fetching the bundle of {domain} has been failing since {since}: {problem}");
    let is_permanent = is_trust_problem(problem);
    let (severity, why) = if !status.has_bundle {
        (
            Severity::Warning,
            "workloads cannot verify any of its SVIDs yet",
        )
    } else if !is_permanent && now.since(since) < OUTAGE_MAX {
        (Severity::Info, "workloads keep the last bundle")
    } else {
        (
            Severity::Warning,
            "workloads keep the last bundle: they reject its newer authorities, and still trust revoked ones",
        )
    };
    let uses_web_pki = status
        .endpoint
        .as_ref()
        .is_some_and(|one| one.spiffe_id.is_empty());
    let fix = if !is_permanent {
        format!("mintmark federation refresh {domain}")
    } else if uses_web_pki {
        format!(
            "ask its operators what changed. If their endpoint uses a private CA, add it to `federation.ca`. If \
             they rebuilt their cluster, run `mintmark federation create {domain} --bundle FILE` with their new \
             bundle"
        )
    } else {
        format!(
            "get a new invitation from its operators over an authenticated channel, and run `mintmark federation create \
             {domain} --invitation FILE`. If they run SPIRE, pass their current bundle with `--bundle FILE` instead"
        )
    };
    let finding = Finding::new("federation", severity, what);
    Some(finding.with_reason(why).fix(fix))
}

fn ml_dsa_finding(status: &Domain) -> Option<Finding> {
    if !status.lacks_ml_dsa_root || status.ml_dsa_entries == 0 {
        return None;
    }
    let (severity, why) = if status.post_quantum_only_entries > 0 {
        (
            Severity::Warning,
            "workloads that require post-quantum receive none of its roots",
        )
    } else {
        (
            Severity::Info,
            "their workloads can verify only its classical SVIDs",
        )
    };
    let what = format!(
        "ML-DSA entries federate with {}, whose bundle has no ML-DSA root",
        status.trust_domain
    );
    let finding = Finding::new("federation-pq", severity, what);
    Some(finding.with_reason(why).fix(missing_ml_dsa_fix(status)))
}

fn keys_finding(status: &Domain) -> Option<Finding> {
    let domain = &status.trust_domain;
    let is_empty = status.has_bundle && status.x509_authorities == 0 && status.jwt_authorities == 0;
    let dropped = status.dropped_keys.join("; ");
    let (what, why) = match (is_empty, dropped.is_empty()) {
        _ if !status.expiry_problem.is_empty() => (
            format!("in the bundle of {domain}, {}", status.expiry_problem),
            "workloads reject all of its X.509-SVIDs",
        ),
        (false, true) => return None,
        (true, true) => (
            format!("the bundle of {domain} is empty"),
            "workloads reject all of its identities",
        ),
        (true, false) => (
            format!("the bundle of {domain} has no usable key: {dropped}"),
            "workloads reject all of its identities",
        ),
        (false, false) => (
            format!("workloads do not receive some keys of {domain}: {dropped}"),
            "they reject SVIDs signed by these keys",
        ),
    };
    let update = match status.endpoint {
        Some(_) => format!("mintmark federation refresh {domain}"),
        None => format!("mintmark federation create {domain} --bundle FILE"),
    };
    let fix = format!(
        "check that the source is a SPIFFE bundle, ask its operators to correct it, then run `{update}`"
    );
    let finding = Finding::new("federation-keys", Severity::Warning, what);
    Some(finding.with_reason(why).fix(fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_unix_secs(1_800_000_000);

    fn failing(has_bundle: bool, seconds: i64, problem: &str) -> Finding {
        let domain = Domain {
            trust_domain: "partner.test".to_owned(),
            has_bundle,
            problem: problem.to_owned(),
            failing_since_ms: NOW.unix_millis() - seconds * 1_000,
            ..Domain::default()
        };
        fetch_finding(&domain, NOW).unwrap()
    }

    #[test]
    fn a_bundle_that_gets_old_is_found() {
        let severity = |has_bundle, seconds| failing(has_bundle, seconds, "no answer").severity;
        assert_eq!(severity(true, 60), Severity::Info);
        assert_eq!(severity(true, 3_600), Severity::Warning);
        assert_eq!(severity(false, 60), Severity::Warning);
        assert_eq!(fetch_finding(&Domain::default(), NOW), None);
    }

    #[test]
    fn a_failure_that_no_retry_can_fix_is_a_warning_at_once_and_asks_for_an_invitation() {
        let found = failing(true, 1, "invalid peer certificate: UnknownIssuer");
        assert_eq!(found.severity, Severity::Warning);
        assert!(found.fix.contains("--invitation"), "{found:?}");
    }

    #[test]
    fn an_empty_bundle_and_dropped_keys_are_found() {
        let found = |x509_authorities, dropped_keys: &[&str]| {
            let domain = Domain {
                has_bundle: true,
                x509_authorities,
                dropped_keys: dropped_keys.iter().map(ToString::to_string).collect(),
                ..Domain::default()
            };
            keys_finding(&domain).map(|found| found.what)
        };
        assert_eq!(found(1, &[]), None);
        assert!(found(0, &[]).unwrap().ends_with("is empty"));
        assert!(found(1, &["a reason"]).unwrap().ends_with("a reason"));
    }
}
