//! The output form of a federated trust domain.

use mintmark_cli_common::output::TableRow;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::federation::v1 as wire;
use serde::Serialize;

/// The configuration and status of a federated trust domain.
#[derive(Debug, Serialize)]
pub struct FederatedDomainDocument {
    trust_domain: String,
    /// `ok`, `keys dropped`, `no keys`, `failing` (the last bundle is still trusted) or `no bundle`.
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    profile: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    endpoint_id: Option<String>,
    sequence: u64,
    x509_authorities: u32,
    jwt_authorities: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    bundle_changed_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fetched_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failing_since: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    problem: String,
    /// Keys that workloads do not receive, each with the reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    dropped_keys: Vec<String>,
    /// Number of entries that federate with it.
    entries: u64,
}

impl FederatedDomainDocument {
    pub fn new(domain: &wire::Domain) -> Self {
        let time =
            |millis: i64| (millis > 0).then(|| Timestamp::from_unix_millis(millis).to_string());
        let endpoint = domain.endpoint.as_ref();
        let endpoint_id = endpoint.map(|endpoint| endpoint.spiffe_id.clone());
        let profile = endpoint_id.as_ref().map(|id| match id.is_empty() {
            true => "https_web",
            false => "https_spiffe",
        });
        Self {
            trust_domain: domain.trust_domain.clone(),
            state: match (domain.has_bundle, domain.failing_since_ms > 0) {
                (false, _) => "no bundle",
                (true, true) => "failing",
                _ if domain.x509_authorities == 0 && domain.jwt_authorities == 0 => "no keys",
                _ if !domain.dropped_keys.is_empty() => "keys dropped",
                _ => "ok",
            },
            url: endpoint.map(|endpoint| endpoint.url.clone()),
            profile,
            endpoint_id: endpoint_id.filter(|id| !id.is_empty()),
            sequence: domain.sequence,
            x509_authorities: domain.x509_authorities,
            jwt_authorities: domain.jwt_authorities,
            bundle_changed_at: time(domain.bundle_changed_at_ms),
            fetched_at: time(domain.fetched_at_ms),
            failing_since: time(domain.failing_since_ms),
            problem: domain.problem.clone(),
            dropped_keys: domain.dropped_keys.clone(),
            entries: domain.entries,
        }
    }

    /// Returns the labelled fields for human-readable output.
    pub fn fields(&self) -> Vec<(&'static str, String)> {
        let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
        let authorities = format!(
            "{} X.509, {} JWT",
            self.x509_authorities, self.jwt_authorities
        );
        let mut fields = vec![
            ("trust domain", self.trust_domain.clone()),
            ("state", self.state.to_owned()),
            ("url", or_dash(&self.url)),
            ("profile", self.profile.unwrap_or("-").to_owned()),
            ("endpoint id", or_dash(&self.endpoint_id)),
            ("authorities", authorities),
            ("bundle changed", or_dash(&self.bundle_changed_at)),
            ("last answer", or_dash(&self.fetched_at)),
            ("entries", self.entries.to_string()),
        ];
        if let Some(since) = &self.failing_since {
            fields.push(("failing since", since.clone()));
            fields.push(("problem", self.problem.clone()));
        }
        fields.extend(
            self.dropped_keys
                .iter()
                .map(|key| ("dropped key", key.clone())),
        );
        fields
    }
}

impl TableRow for FederatedDomainDocument {
    fn column_titles(wide: bool) -> Vec<&'static str> {
        let mut titles = vec!["TRUST DOMAIN", "STATE", "LAST ANSWER", "ENTRIES"];
        if wide {
            titles.extend(["PROFILE", "URL", "PROBLEM"]);
        }
        titles
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
        let mut cells = vec![
            self.trust_domain.clone(),
            self.state.to_owned(),
            or_dash(&self.fetched_at),
            self.entries.to_string(),
        ];
        if wide {
            let problem = Some(&self.problem).filter(|problem| !problem.is_empty());
            let problem = problem.or(self.dropped_keys.first());
            cells.extend([
                self.profile.unwrap_or("-").to_owned(),
                or_dash(&self.url),
                problem.cloned().unwrap_or_default(),
            ]);
        }
        cells
    }
}
