//! The `federations` section.
//!
//! If a federation has an endpoint, the declared bundle is used only to bootstrap trust. It never overwrites a stored
//! bundle, because that would restore authorities that the partner has revoked.

use std::collections::BTreeSet;
use std::path::PathBuf;

use mintmark_cli_common::bundle::fetch_foreign_bundle;
use mintmark_cli_common::federation::list_domains;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::federation::{BundleEndpoint, EndpointProfile, EndpointUrl};
use mintmark_identity::partner_bundle::parse_bundle;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::bundle::bundle_to_spire;
use mintmark_proto::convert::federation::relationship_to_spire;
use mintmark_proto::mintmark::federation::v1::Domain;
use mintmark_proto::mintmark::state::v1 as state;
use mintmark_runtime::error_text::describe_with_causes;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use super::files::Declared;
use super::invalid;
use super::plan::{Action, Change, Kind, Names, Plan, Target, Values, Verb, inapplicable};
use crate::command::federation::accept::{
    expiry_warning, print_warnings, warn_about_unusable_keys,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FederationDocument {
    trust_domain: String,
    url: Option<String>,
    profile: Option<String>,
    endpoint_id: Option<String>,
    pub bundle: Option<String>,
    pub bundle_file: Option<PathBuf>,
}

struct Federation {
    domain: TrustDomain,
    endpoint: Option<BundleEndpoint>,
    bundle: Option<Bundle>,
}

impl FederationDocument {
    fn parse(&self) -> Result<Federation, String> {
        let domain = TrustDomain::from_id_or_name(&self.trust_domain).map_err(|e| e.to_string())?;
        let endpoint = match (&self.url, &self.profile, &self.endpoint_id) {
            (Some(url), Some(profile), id) => Some(BundleEndpoint {
                url: EndpointUrl::parse(url).map_err(|e| describe_with_causes(&e))?,
                profile: EndpointProfile::parse(profile, id.as_deref())
                    .map_err(|e| describe_with_causes(&e))?,
            }),
            (None, None, None) => None,
            _ => return Err("an endpoint needs both `url` and `profile`".to_owned()),
        };
        let mut bundle = None;
        if let Some(text) = &self.bundle {
            let parsed = parse_bundle(&domain, text);
            let (parsed, skipped) = parsed.map_err(|why| format!("invalid bundle: {why}"))?;
            warn_about_unusable_keys(domain.as_str(), &parsed, &skipped);
            bundle = Some(parsed);
        }
        Ok(Federation {
            domain,
            endpoint,
            bundle,
        })
    }
}

pub async fn plan(
    declared: Declared<FederationDocument>,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    if declared.is_empty() && !target.surveys(Kind::Federations) {
        return Ok(());
    }
    let existing = list_domains(target.channel.clone(), Consistency::Linearizable).await?;
    let mut names = Names::default();
    for (file, document) in declared {
        let wrong = |why: &str| {
            invalid(
                &file,
                format!("federation {}: {why}", document.trust_domain),
            )
        };
        let new = document.parse().map_err(|why| wrong(&why))?;
        if new.domain == target.trust_domain {
            return Err(wrong("this is the cluster's own trust domain"));
        }
        let name = new.domain.as_str();
        names.insert(name, &file)?;
        let old = existing.iter().find(|one| one.trust_domain == name);
        // With an endpoint, the file's bundle is needed only for the first fetch.
        let is_needed = new.endpoint.is_none() || old.is_none_or(|old| old.fetched_at_ms == 0);
        if let Some(bundle) = new.bundle.as_ref().filter(|_| is_needed) {
            print_warnings(expiry_warning(bundle, target.context).as_slice());
        }
        let unfit = |why| inapplicable(&file, format!("federation {name}: {why}"));
        match (&new.endpoint, &new.bundle) {
            (Some(endpoint), _) => {
                if let Err(why) = plan_endpoint(&new, endpoint, old, plan) {
                    plan.reject(Kind::Federations, Verb::Create, name, unfit(why));
                }
            }
            (None, None) => return Err(wrong("it needs a `url`, a `bundle` or a `bundle_file`")),
            (None, Some(_)) if old.is_some_and(|old| old.endpoint.is_some()) => {
                let why = "it has an endpoint. Declare its `url`, or remove the federation first";
                plan.reject(Kind::Federations, Verb::Update, name, unfit(why));
            }
            (None, Some(bundle)) => {
                let stored = match old.is_some_and(|old| old.has_bundle) {
                    true => Some(fetch_foreign_bundle(target.channel.clone(), &new.domain).await?),
                    false => None,
                };
                let compared = (stored.as_ref().map(bundle_values), bundle_values(bundle));
                let action = Action::PutBundle(Box::new(bundle_to_spire(bundle, None)));
                plan.put(Kind::Federations, name, compared, action);
            }
        }
    }
    let unlisted = existing
        .iter()
        .filter(|one| !names.contains(&one.trust_domain));
    let deletions = unlisted.map(|one| {
        Change::new(
            Kind::Federations,
            Verb::Delete,
            &one.trust_domain,
            Action::RemoveFederation,
        )
    });
    plan.prune_exclusive(
        Kind::Federations,
        deletions.collect(),
        existing.len(),
        &target.ownership,
    );
    Ok(())
}

fn plan_endpoint(
    new: &Federation,
    endpoint: &BundleEndpoint,
    old: Option<&Domain>,
    plan: &mut Plan,
) -> Result<(), &'static str> {
    let has_bundle = old.is_some_and(|old| old.has_bundle);
    let bundle = new.bundle.as_ref().filter(|_| !has_bundle);
    if let EndpointProfile::HttpsSpiffe(id) = &endpoint.profile
        && id.is_member_of(&new.domain)
        && old.is_none()
        && bundle.is_none()
    {
        return Err(
            "https_spiffe requires a `bundle` or `bundle_file` to authenticate the endpoint on the first fetch",
        );
    }
    let relationship = Box::new(relationship_to_spire(&new.domain, endpoint, bundle, None));
    let action = match old.is_some_and(|old| old.endpoint.is_some()) {
        true => Action::UpdateFederation(relationship),
        false => Action::CreateFederation(relationship),
    };
    let name = new.domain.as_str();
    let old = old.map(|old| endpoint_values(name, &old.endpoint.clone().unwrap_or_default()));
    plan.put(
        Kind::Federations,
        name,
        (old, endpoint_values(name, &endpoint.into())),
        action,
    );
    Ok(())
}

pub fn endpoint_values(trust_domain: &str, endpoint: &state::BundleEndpoint) -> Values {
    vec![
        ("trust_domain", trust_domain.to_owned()),
        ("url", endpoint.url.clone()),
        ("endpoint_id", endpoint.spiffe_id.clone()),
    ]
}

/// Returns an order-independent description of the keys that workloads receive.
pub fn bundle_values(bundle: &Bundle) -> Values {
    let mut bundle = bundle.clone();
    bundle.remove_unportable_keys();
    let hash = |bytes: &[u8]| format!("{:.32}", hex::encode(Sha256::digest(bytes)));
    let joined = |keys: BTreeSet<String>| Vec::from_iter(keys).join(" ");
    let x509 = bundle
        .all_x509_authorities()
        .map(|one| hash(&one.certificate));
    let jwt = bundle.jwt.iter().chain(&bundle.wit);
    let jwt = jwt.map(|one| format!("{}:{}", one.kid(), hash(one.public_key_spki())));
    vec![
        ("trust_domain", bundle.trust_domain.to_string()),
        ("x509_authorities", joined(x509.collect())),
        ("jwt_authorities", joined(jwt.collect())),
    ]
}
