//! Whether the bundles of other trust domains stay fresh.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::federation::v1::Domain;
use tonic::transport::Channel;

use super::{Finding, Severity};
use crate::command::federation::list_domains;
use crate::consistency::Consistency;

/// A bundle endpoint may be away this long before it is a warning: it may just have started anew.
const AWAY_MAX: Duration = Duration::from_mins(10);

/// What is found about the trust domains that this one federates with. An older server knows none.
pub async fn findings(channel: Channel, now: Timestamp) -> Vec<Finding> {
    let domains = list_domains(channel, Consistency::Local).await;
    let domains = domains.unwrap_or_default();
    domains
        .iter()
        .filter_map(|domain| finding(domain, now))
        .collect()
}

fn finding(domain: &Domain, now: Timestamp) -> Option<Finding> {
    let (name, problem) = (&domain.trust_domain, &domain.problem);
    if domain.failing_since_ms == 0 {
        return None;
    }
    let since = Timestamp::from_unix_millis(domain.failing_since_ms);
    let what = format!("the bundle of {name} cannot be fetched since {since}: {problem}");
    let (severity, why) = match domain.has_bundle {
        false => (
            Severity::Warning,
            "workloads here trust no identity of it yet",
        ),
        true if now.since(since) < AWAY_MAX => (Severity::Info, "workloads keep the last bundle"),
        true => (
            Severity::Warning,
            "workloads keep the last bundle, and trust nothing of it that is signed by newer authorities",
        ),
    };
    let fix = "mintmark federation refresh ".to_owned() + name;
    Some(
        Finding::new("federation", severity, what)
            .with_reason(why)
            .fix(fix),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_that_gets_old_is_found() {
        let now = Timestamp::from_unix_secs(1_800_000_000);
        let severity = |has_bundle, seconds: i64| {
            let domain = Domain {
                trust_domain: "partner.test".to_owned(),
                has_bundle,
                problem: "no answer".to_owned(),
                failing_since_ms: now.unix_millis() - seconds * 1_000,
                ..Domain::default()
            };
            finding(&domain, now).map(|found| found.severity)
        };
        assert_eq!(severity(true, 60), Some(Severity::Info));
        assert_eq!(severity(true, 3_600), Some(Severity::Warning));
        assert_eq!(severity(false, 60), Some(Severity::Warning));
        let well = Domain::default();
        assert_eq!(finding(&well, now), None);
    }
}
