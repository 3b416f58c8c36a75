//! The output representation of a federated trust domain.

use mintmark_cli_common::federation::missing_ml_dsa_warning;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::time_format::format_optional_unix_millis;
use mintmark_proto::mintmark::federation::v1 as wire;

pub fn describe(domain: &wire::Domain) -> Record {
    let time = |millis: i64| format_optional_unix_millis(millis.max(0));
    let failing_since = time(domain.failing_since_ms);
    let state = match (domain.has_bundle, failing_since.is_some()) {
        (false, _) => "no bundle",
        // The last bundle is still trusted.
        (true, true) => "failing",
        _ if domain.x509_authorities == 0 && domain.jwt_authorities == 0 => "no keys",
        _ if !domain.expiry_problem.is_empty() => "expired",
        _ if !domain.dropped_keys.is_empty() => "keys dropped",
        _ => "ok",
    };
    let is_untested = domain.endpoint.is_some() && domain.fetched_at_ms == 0;
    let state_text = match state {
        "ok" if is_untested => "not fetched yet",
        state => state,
    };
    let url = domain.endpoint.as_ref().map(|endpoint| &endpoint.url);
    let endpoint_id = domain.endpoint.as_ref().map(|endpoint| &endpoint.spiffe_id);
    let profile = endpoint_id.map(|id| {
        if id.is_empty() {
            "https_web"
        } else {
            "https_spiffe"
        }
    });
    let dropped_key = domain.dropped_keys.first().map_or("", String::as_str);
    let record = record! {
        "trust_domain": domain.trust_domain => column("TRUST DOMAIN"), label("trust domain");
        "state": state => column("STATE"), label("state"), text(state_text);
        "url": url => optional, label("url");
        "profile": profile => optional, wide("PROFILE"), label("profile");
        _: url => wide("URL");
        "endpoint_id": endpoint_id => omit_empty, label("endpoint id");
        "pin": hex::encode(&domain.pin) => omit_empty, optional_label("pin");
        "sequence": domain.sequence;
        "x509_authorities": domain.x509_authorities;
        "jwt_authorities": domain.jwt_authorities;
        _: format!("{} X.509, {} JWT", domain.x509_authorities, domain.jwt_authorities) => label("authorities");
        "bundle_changed_at": time(domain.bundle_changed_at_ms) => optional, label("bundle changed");
        "fetched_at": time(domain.fetched_at_ms) => optional, column("LAST ANSWER"), label("last answer");
        "failing_since": failing_since => optional;
        "problem": domain.problem => omit_empty, wide("PROBLEM"), or(dropped_key);
        "expiry_problem": domain.expiry_problem => omit_empty, optional_label("expiry");
        "dropped_keys": domain.dropped_keys => omit_empty;
        "entries": domain.entries => column("ENTRIES"), label("entries");
    };
    let failure = failing_since.map(|since| {
        [
            ("failing since", since),
            ("problem", domain.problem.clone()),
        ]
    });
    let dropped = domain
        .dropped_keys
        .iter()
        .map(|key| ("dropped key", key.clone()));
    record.and_lines(failure.into_iter().flatten().chain(dropped))
}

/// Describes the keys that are not delivered to workloads, or that have been removed since `before`.
pub fn key_warnings(domain: &wire::Domain, before: Option<&wire::Domain>) -> Vec<String> {
    let name = &domain.trust_domain;
    let dropped = domain.dropped_keys.iter();
    let mut warnings =
        Vec::from_iter(dropped.map(|key| format!("skipped in the bundle of {name}: {key}")));
    let had = |count: fn(&wire::Domain) -> bool| before.is_some_and(count);
    match (domain.x509_authorities, domain.jwt_authorities) {
        (0, 0) if domain.has_bundle => warnings.push(format!(
            "the bundle of {name} has no usable key, so workloads reject all of its identities; check that the source \
             is a SPIFFE bundle, and not the keys of an OpenID Connect provider"
        )),
        (_, 0) if had(|old| old.jwt_authorities > 0) => warnings.push(format!(
            "the new bundle of {name} has no JWT authorities, so workloads now reject its JWT-SVIDs; PEM cannot hold \
             them, so ask for the bundle in the SPIFFE format"
        )),
        (0, _) if had(|old| old.x509_authorities > 0) => warnings.push(format!(
            "the new bundle of {name} has no X.509 authorities, so workloads now reject its X.509-SVIDs"
        )),
        _ => {}
    }
    warnings.extend(missing_ml_dsa_warning(domain).filter(|_| domain.ml_dsa_entries > 0));
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_that_has_never_responded_is_not_shown_as_ok() {
        let states = |has_endpoint: bool, fetched_at_ms| {
            let record = describe(&wire::Domain {
                endpoint: has_endpoint.then(Default::default),
                has_bundle: true,
                x509_authorities: 1,
                fetched_at_ms,
                ..wire::Domain::default()
            });
            assert_eq!(serde_json::to_value(&record).unwrap()["state"], "ok");
            let mut columns = record.columns(false);
            columns.find(|(title, _)| *title == "STATE").unwrap().1
        };
        assert_eq!(states(true, 0), "not fetched yet");
        assert_eq!(states(true, 1), "ok");
        assert_eq!(states(false, 0), "ok");
    }

    #[test]
    fn a_bundle_that_is_empty_or_loses_a_kind_of_key_is_a_warning() {
        let domain = |x509_authorities, jwt_authorities| wire::Domain {
            has_bundle: true,
            x509_authorities,
            jwt_authorities,
            ..wire::Domain::default()
        };
        let warned = |now, before| key_warnings(&now, Some(&before)).concat();
        assert_eq!(warned(domain(1, 0), domain(2, 0)), "");
        assert!(warned(domain(0, 0), domain(0, 0)).contains("OpenID Connect"));
        assert!(warned(domain(1, 0), domain(1, 1)).contains("no JWT"));
        assert!(warned(domain(0, 1), domain(1, 1)).contains("no X.509"));
    }
}
