//! Maps SDS resource names to Envoy certificates and validation contexts.
//!
//! The names are the same as in SPIRE: a SPIFFE ID, `default`, a trust domain ID, `ROOTCA` and `ALL`. An empty list
//! requests all of the caller's identities and bundles, and `secret:NAME` requests a workload secret. Envoy receives
//! exactly what the Workload API would give the same process.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::{bundle::Bundle, pem, trust_domain::TrustDomain};
use mintmark_proto::any::to_any;
use mintmark_proto::envoy::{
    config::core::v3::{
        DataSource, Node, TypedExtensionConfig, data_source::Specifier, node::UserAgentVersionType,
    },
    extensions::transport_sockets::tls::v3::{
        CertificateValidationContext, GenericSecret, Secret, SpiffeCertValidatorConfig,
        TlsCertificate, secret::Type, spiffe_cert_validator_config::TrustDomain as ValidatorDomain,
    },
};
use prost::Name;
use prost_types::value::Kind;
use std::sync::Arc;
use tonic::{Code, Status};

use crate::{
    cache::state::{AgentState, CachedSvid, CallerRoots, WorkloadIdentity},
    code, grpc_status,
};

/// The name of Envoy's trust-domain-aware validator.
const SPIFFE_VALIDATOR: &str = "envoy.tls.cert_validator.spiffe";
/// The node metadata key that disables the SPIFFE validator, as in SPIRE.
const DISABLE_KEY: &str = "disable_spiffe_cert_validation";

/// The resource name prefix for workload secrets.
pub(super) const WORKLOAD_SECRET_PREFIX: &str = "secret:";

/// The prefix of Istio's names for certificates in files, such as `file-root:system` and `file-cert:PATH~PATH`.
const ISTIO_FILE_PREFIX: &str = "file-";

/// The resource names with a special meaning.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SdsResourceNames {
    /// The name of the caller's first SVID.
    pub svid: String,
    /// The name of the local trust domain's bundle.
    pub bundle: String,
    /// The resource name for all bundles combined, which requires the SPIFFE validator. It takes precedence over
    /// `bundle`.
    pub all_bundles: String,
    /// Whether to never use the SPIFFE validator.
    pub disable_spiffe_validator: bool,
}

impl Default for SdsResourceNames {
    fn default() -> Self {
        Self {
            svid: "default".to_owned(),
            bundle: "ROOTCA".to_owned(),
            all_bundles: "ALL".to_owned(),
            disable_spiffe_validator: false,
        }
    }
}

/// The type of secret that a resource name refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ResourceKind {
    Certificate,
    ValidationContext,
    WorkloadSecret,
}

impl SdsResourceNames {
    pub(super) fn kind_of(&self, name: &str) -> Option<ResourceKind> {
        let has_path = name.strip_prefix("spiffe://").map(|id| id.contains('/'));
        if name.starts_with(WORKLOAD_SECRET_PREFIX) {
            Some(ResourceKind::WorkloadSecret)
        } else if name == self.bundle || name == self.all_bundles || has_path == Some(false) {
            Some(ResourceKind::ValidationContext)
        } else {
            (name == self.svid || has_path == Some(true)).then_some(ResourceKind::Certificate)
        }
    }

    pub(super) const fn uses_spiffe_validator(&self, envoy: EnvoyFeatures) -> bool {
        envoy.spiffe_validator && !self.disable_spiffe_validator
    }
}

/// The requested resources that a caller is entitled to, by name. The value is `None` while it is being obtained.
pub(super) type EntitledSecrets = BTreeMap<String, Option<Secret>>;

/// An Envoy's capabilities, taken from its first request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EnvoyFeatures {
    /// Whether the SPIFFE validator is available and enabled.
    spiffe_validator: bool,
}

impl EnvoyFeatures {
    /// Derives the supported features from Envoy's node information. The validator was added in Envoy 1.18, and unknown
    /// versions are assumed to be newer.
    #[must_use]
    pub fn from_node(node: Option<&Node>) -> Self {
        let version = node.and_then(|node| match node.user_agent_version_type.as_ref()? {
            UserAgentVersionType::UserAgentBuildVersion(build) => build.version,
            UserAgentVersionType::UserAgentVersion(_) => None,
        });
        let new_enough =
            version.is_none_or(|version| (version.major_number, version.minor_number) >= (1, 18));
        let disabled = node
            .and_then(|node| node.metadata.as_ref())
            .and_then(|metadata| metadata.fields.get(DISABLE_KEY))
            .is_some_and(|value| match &value.kind {
                Some(Kind::BoolValue(value)) => *value,
                Some(Kind::StringValue(value)) => value == "true",
                _ => false,
            });
        Self {
            spiffe_validator: new_enough && !disabled,
        }
    }
}

/// The requested resource names. An empty set requests everything.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RequestedSecrets(BTreeSet<String>);

impl RequestedSecrets {
    #[must_use]
    pub fn new(names: Vec<String>) -> Self {
        Self(names.into_iter().filter(|name| !name.is_empty()).collect())
    }

    /// Returns the names of the requested workload secrets.
    pub fn workload_secrets(&self) -> impl Iterator<Item = &str> {
        let names = self.0.iter();
        names.filter_map(|name| name.strip_prefix(WORKLOAD_SECRET_PREFIX))
    }

    /// Returns the request without its workload secrets, or `None` if nothing else was requested.
    #[must_use]
    pub fn without_workload_secrets(&self) -> Option<Self> {
        let others = self.0.iter();
        let others = others.filter(|name| !name.starts_with(WORKLOAD_SECRET_PREFIX));
        let others: BTreeSet<String> = others.cloned().collect();
        (self.0.is_empty() || !others.is_empty()).then_some(Self(others))
    }

    pub(super) const fn names(&self) -> &BTreeSet<String> {
        &self.0
    }

    fn has(&self, name: &str) -> bool {
        self.0.contains(name)
    }

    pub(super) fn everything(&self) -> bool {
        self.0.is_empty()
    }
}

/// Rejects requests for any resource type other than secrets.
///
/// # Errors
/// `InvalidArgument`.
pub fn check_type(type_url: &str) -> Result<(), Status> {
    if type_url.is_empty() || type_url == Secret::type_url() {
        return Ok(());
    }
    Err(grpc_status::malformed(
        "type_url: only secrets are supported",
    ))
}

/// Builds the requested certificates and validation contexts. Returns `None` while the bundle is not available yet.
pub(super) fn build_secrets(
    state: &AgentState,
    identities: &[WorkloadIdentity],
    requested_secrets: &RequestedSecrets,
    names: &SdsResourceNames,
    envoy: EnvoyFeatures,
) -> Option<EntitledSecrets> {
    let CallerRoots { own, mut federated } = state.roots_for(identities)?;
    let own = Some(&own).filter(|bundle| has_certificates(bundle))?;
    let spiffe = names.uses_spiffe_validator(envoy);
    federated.retain(|_, bundle| has_certificates(bundle));
    let mut secrets = EntitledSecrets::new();
    let all = requested_secrets.everything();
    for (name, bundle) in bundle_names(own, &federated, names) {
        if requested_secrets.has(&name) || (all && name != names.bundle) {
            let secret = validation(&name, &[bundle], spiffe);
            secrets.insert(name, Some(secret));
        }
    }
    // Istio always requests `ROOTCA`, so Istio users configure that as the name for all bundles.
    if requested_secrets.has(&names.all_bundles) && spiffe {
        let bundles: Vec<&Arc<Bundle>> = std::iter::once(own).chain(federated.values()).collect();
        let secret = validation(&names.all_bundles, &bundles, true);
        secrets.insert(names.all_bundles.clone(), Some(secret));
    }
    // The first identity with a name takes it.
    for identity in identities {
        let id = identity.entry.entry.spiffe_id.as_str();
        for name in [id, names.svid.as_str()] {
            if requested_secrets.has(name) || (all && name == id) {
                let build = || identity.svid.as_ref().map(|svid| certificate(name, svid));
                secrets.entry(name.to_owned()).or_insert_with(build);
            }
        }
    }
    Some(secrets)
}

/// A federated bundle may contain only JWT keys. Envoy would either reject the entire secret that contains it, or
/// interpret the empty bundle as disabling verification.
fn has_certificates(bundle: &Bundle) -> bool {
    bundle.all_x509_authorities().next().is_some()
}

/// Lists the bundles under each of their names, starting with the local trust domain.
fn bundle_names<'a>(
    own: &'a Arc<Bundle>,
    federated: &'a BTreeMap<TrustDomain, Arc<Bundle>>,
    names: &SdsResourceNames,
) -> Vec<(String, &'a Arc<Bundle>)> {
    let mut named = vec![
        (own.trust_domain.id().to_string(), own),
        (names.bundle.clone(), own),
    ];
    named.extend(
        federated
            .iter()
            .map(|(domain, bundle)| (domain.id().to_string(), bundle)),
    );
    named
}

pub(super) fn unknown_name(name: &str, names: &SdsResourceNames, spiffe: bool) -> Status {
    let name: String = name.chars().take(100).collect();
    let text = if name == names.all_bundles && !spiffe {
        format!(
            "{name:?} requires the SPIFFE validator, which this Envoy does not support or has disabled"
        )
    } else if name.starts_with(ISTIO_FILE_PREFIX) {
        format!(
            "{name:?} is a file in the proxy, which this agent does not read: upgrade Istio to a release that \
             serves such files on its own socket, or use `credentialName` in the DestinationRule or Gateway"
        )
    } else {
        format!(
            "no secret {name:?} for this workload; a trust domain without X.509 authorities has none, and only \
             ML-DSA authorities count if an entry requires post-quantum"
        )
    };
    grpc_status::status_with_code(Code::InvalidArgument, code::SECRET_UNKNOWN, &text)
}

fn inline(bytes: Vec<u8>) -> Option<DataSource> {
    Some(DataSource {
        specifier: Some(Specifier::InlineBytes(bytes)),
    })
}

pub(super) fn generic_secret(name: &str, value: &[u8]) -> Secret {
    Secret {
        name: name.to_owned(),
        r#type: Some(Type::GenericSecret(GenericSecret {
            secret: inline(value.to_vec()),
        })),
    }
}

fn certificate(name: &str, svid: &CachedSvid) -> Secret {
    let chain = pem::encode_certificates(&svid.chain);
    let key = pem::encode(pem::PRIVATE_KEY_LABEL, svid.key.expose());
    tls_certificate(name, chain, key)
}

pub(super) fn tls_certificate(name: &str, chain: String, key: String) -> Secret {
    Secret {
        name: name.to_owned(),
        r#type: Some(Type::TlsCertificate(TlsCertificate {
            certificate_chain: inline(chain.into_bytes()),
            private_key: inline(key.into_bytes()),
        })),
    }
}

fn validation(name: &str, bundles: &[&Arc<Bundle>], spiffe: bool) -> Secret {
    let anchors = bundles.iter().map(|bundle| {
        let anchors = bundle
            .all_x509_authorities()
            .map(|anchor| &anchor.certificate);
        (
            bundle.trust_domain.to_string(),
            pem::encode_certificates(anchors),
        )
    });
    validation_context(name, anchors.collect(), spiffe)
}

/// `anchors` lists trust domains with their certificates in PEM.
pub(super) fn validation_context(
    name: &str,
    anchors: Vec<(String, String)>,
    spiffe: bool,
) -> Secret {
    let anchors = anchors.into_iter();
    let context = if spiffe {
        let trust_domains = anchors.map(|(name, pem)| ValidatorDomain {
            name,
            trust_bundle: inline(pem.into_bytes()),
        });
        let config = SpiffeCertValidatorConfig {
            trust_domains: trust_domains.collect(),
        };
        CertificateValidationContext {
            custom_validator_config: Some(TypedExtensionConfig {
                name: SPIFFE_VALIDATOR.to_owned(),
                typed_config: Some(to_any(&config)),
            }),
            ..CertificateValidationContext::default()
        }
    } else {
        let all = anchors.flat_map(|(_, pem)| pem.into_bytes()).collect();
        CertificateValidationContext {
            trusted_ca: inline(all),
            ..CertificateValidationContext::default()
        }
    };
    Secret {
        name: name.to_owned(),
        r#type: Some(Type::ValidationContext(context)),
    }
}
