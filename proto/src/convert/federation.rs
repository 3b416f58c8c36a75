//! Converts [`BundleEndpoint`] for SPIRE's API and the replicated state.
//!
//! An absent mask selects every field. A missing profile is an error and is never inferred.

use mintmark_identity::bundle::Bundle;
use mintmark_identity::federation::{BundleEndpoint, EndpointProfile, EndpointUrl};
use mintmark_identity::trust_domain::TrustDomain;

use super::bundle::bundle_to_spire;
use super::{ConvertError, FieldProblem};
use crate::mintmark::state::v1 as state;
use crate::spire::types;
use crate::spire::types::federation_relationship::BundleEndpointProfile;

impl From<&BundleEndpoint> for state::BundleEndpoint {
    fn from(endpoint: &BundleEndpoint) -> Self {
        let spiffe_id = match &endpoint.profile {
            EndpointProfile::HttpsWeb => String::new(),
            EndpointProfile::HttpsSpiffe(id) => id.to_string(),
        };
        Self {
            url: endpoint.url.to_string(),
            spiffe_id,
        }
    }
}

impl TryFrom<&state::BundleEndpoint> for BundleEndpoint {
    type Error = ConvertError;

    fn try_from(wire: &state::BundleEndpoint) -> Result<Self, Self::Error> {
        let (name, id) = match wire.spiffe_id.as_str() {
            "" => ("https_web", None),
            id => ("https_spiffe", Some(id)),
        };
        let profile = EndpointProfile::parse(name, id);
        Ok(Self {
            url: parse_url("url", &wire.url)?,
            profile: profile.map_err(|error| ConvertError::new("spiffe_id", error))?,
        })
    }
}

fn parse_url(field: &str, url: &str) -> Result<EndpointUrl, ConvertError> {
    match url {
        "" => Err(ConvertError::new(field, FieldProblem::Missing)),
        url => EndpointUrl::parse(url).map_err(|error| ConvertError::new(field, error)),
    }
}

/// Parses the endpoint of a SPIRE relationship. Fields that `mask` does not select are taken from `current_endpoint`.
///
/// # Errors
/// [`ConvertError`] if a field is invalid.
pub fn endpoint_from_spire(
    wire: &types::FederationRelationship,
    mask: Option<&types::FederationRelationshipMask>,
    current_endpoint: Option<&BundleEndpoint>,
) -> Result<BundleEndpoint, ConvertError> {
    let url = match current_endpoint.filter(|_| mask.is_some_and(|mask| !mask.bundle_endpoint_url))
    {
        Some(current_endpoint) => current_endpoint.url.clone(),
        None => parse_url("bundle_endpoint_url", &wire.bundle_endpoint_url)?,
    };
    let profile =
        match current_endpoint.filter(|_| mask.is_some_and(|mask| !mask.bundle_endpoint_profile)) {
            Some(current_endpoint) => current_endpoint.profile.clone(),
            None => profile_from_spire(wire.bundle_endpoint_profile.as_ref())?,
        };
    Ok(BundleEndpoint { url, profile })
}

fn profile_from_spire(
    wire: Option<&BundleEndpointProfile>,
) -> Result<EndpointProfile, ConvertError> {
    const FIELD: &str = "bundle_endpoint_profile";
    match wire {
        None => Err(ConvertError::new(FIELD, FieldProblem::Missing)),
        Some(BundleEndpointProfile::HttpsWeb(_)) => Ok(EndpointProfile::HttpsWeb),
        Some(BundleEndpointProfile::HttpsSpiffe(profile)) => {
            let id = Some(profile.endpoint_spiffe_id.as_str());
            EndpointProfile::parse("https_spiffe", id).map_err(|e| ConvertError::new(FIELD, e))
        }
    }
}

/// Converts a relationship for SPIRE's API, keeping the fields selected by `mask`.
#[must_use]
pub fn relationship_to_spire(
    trust_domain: &TrustDomain,
    endpoint: &BundleEndpoint,
    bundle: Option<&Bundle>,
    mask: Option<&types::FederationRelationshipMask>,
) -> types::FederationRelationship {
    let shows = |field: fn(&types::FederationRelationshipMask) -> bool| mask.is_none_or(field);
    let profile = match &endpoint.profile {
        EndpointProfile::HttpsWeb => {
            BundleEndpointProfile::HttpsWeb(types::HttpsWebProfile::default())
        }
        EndpointProfile::HttpsSpiffe(id) => {
            let endpoint_spiffe_id = id.to_string();
            BundleEndpointProfile::HttpsSpiffe(types::HttpsspiffeProfile { endpoint_spiffe_id })
        }
    };
    let url = Some(endpoint.url.to_string()).filter(|_| shows(|mask| mask.bundle_endpoint_url));
    types::FederationRelationship {
        trust_domain: trust_domain.to_string(),
        bundle_endpoint_url: url.unwrap_or_default(),
        bundle_endpoint_profile: Some(profile).filter(|_| shows(|m| m.bundle_endpoint_profile)),
        trust_domain_bundle: bundle
            .filter(|_| shows(|mask| mask.trust_domain_bundle))
            .map(|bundle| bundle_to_spire(bundle, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(profile: EndpointProfile) -> BundleEndpoint {
        let url = EndpointUrl::parse("https://partner.test/").unwrap();
        BundleEndpoint { url, profile }
    }

    fn spiffe_profile() -> EndpointProfile {
        EndpointProfile::parse("https_spiffe", Some("spiffe://partner.test/ca")).unwrap()
    }

    #[test]
    fn an_endpoint_comes_back_unchanged_from_both_protocols() {
        let domain = TrustDomain::parse("partner.test").unwrap();
        for profile in [EndpointProfile::HttpsWeb, spiffe_profile()] {
            let endpoint = endpoint(profile);
            let stored = state::BundleEndpoint::from(&endpoint);
            assert_eq!(BundleEndpoint::try_from(&stored).unwrap(), endpoint);
            let shown = relationship_to_spire(&domain, &endpoint, None, None);
            assert_eq!(endpoint_from_spire(&shown, None, None).unwrap(), endpoint);
        }
    }

    #[test]
    fn fed_13_a_missing_url_or_profile_is_named_and_not_guessed() {
        let mut wire = types::FederationRelationship {
            trust_domain: "partner.test".to_owned(),
            ..types::FederationRelationship::default()
        };
        let fault = |wire: &_| endpoint_from_spire(wire, None, None).unwrap_err().field;
        assert_eq!(fault(&wire), "bundle_endpoint_url");
        wire.bundle_endpoint_url = "https://partner.test".to_owned();
        assert_eq!(fault(&wire), "bundle_endpoint_profile");
    }

    #[test]
    fn a_mask_leaves_the_other_fields_as_they_are() {
        let known = endpoint(spiffe_profile());
        let wire = types::FederationRelationship {
            bundle_endpoint_url: "https://new.test/".to_owned(),
            ..types::FederationRelationship::default()
        };
        let mask = types::FederationRelationshipMask {
            bundle_endpoint_url: true,
            ..types::FederationRelationshipMask::default()
        };
        let new = endpoint_from_spire(&wire, Some(&mask), Some(&known)).unwrap();
        assert_eq!(new.url.as_str(), "https://new.test/");
        assert_eq!(new.profile, known.profile);
        let domain = TrustDomain::parse("partner.test").unwrap();
        let shown = relationship_to_spire(&domain, &known, None, Some(&mask));
        assert_eq!(shown.bundle_endpoint_url, "https://partner.test/");
        assert_eq!(shown.bundle_endpoint_profile, None);
    }
}
