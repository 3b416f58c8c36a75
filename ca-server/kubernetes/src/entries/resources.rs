//! Parses `ClusterSPIFFEID` and `ClusterStaticEntry` (`spire.spiffe.io/v1alpha1`) and converts them to entries.
//!
//! If a resource is invalid, its error message is retained and other resources are unaffected.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, FixedClaims, FixedSubject, KeyType, RegistrationEntry};
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::label_selector::LabelSelector;
use mintmark_k8s::object::ObjectMetadata;
use serde::Deserialize;
use serde_json::Value;

use super::go_duration;
use super::settings::EntrySettings;
use super::template::Template;

/// Marks a fallback under older CRDs, which drop `spec.fallback`.
const FALLBACK_LABEL: &str = "mintmark-fallback";

/// A `ClusterSPIFFEID`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct ClusterSpiffeId {
    pub metadata: ObjectMetadata,
    class_name: String,
    /// Whether the resource has a status that may belong to another controller.
    pub has_foreign_status: bool,
    pub is_of_other_class: bool,
    /// Whether it applies only to pods that no regular resource selects.
    pub is_fallback: bool,
    /// `None` if the selectors are unreadable. They apply even if the rule is invalid, so that a typo neither delays a
    /// withdrawal nor gives new pods a fallback identity.
    pub selection: Option<PodSelection>,
    /// The parsed spec, or the reason why it is invalid.
    pub rule: Result<PodEntryRule, String>,
}

/// The pods that a `ClusterSPIFFEID` applies to.
#[derive(Debug, Clone, PartialEq)]
pub struct PodSelection {
    pub namespace_selector: LabelSelector,
    pub pod_selector: LabelSelector,
}

impl PodSelection {
    /// Returns `None` if the answer depends on a namespace that is unknown.
    pub fn matches(
        &self,
        pod: &ObjectMetadata,
        namespace: Option<&ObjectMetadata>,
    ) -> Option<bool> {
        Some(
            self.pod_selector.matches(&pod.labels)
                && self.namespace_selector.matches(&namespace?.labels),
        )
    }
}

/// Renders the entry of a selected pod.
#[derive(Debug, Clone, PartialEq)]
pub struct PodEntryRule {
    /// Whether the names of the pod's services are added as DNS names.
    pub adds_service_dns_names: bool,
    spiffe_id: Template,
    dns_names: Vec<Template>,
    selectors: Vec<Template>,
    properties: EntryProperties,
}

/// A `ClusterStaticEntry`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct ClusterStaticEntry {
    pub metadata: ObjectMetadata,
    /// Whether the resource has a status that may belong to another controller.
    pub has_foreign_status: bool,
    pub is_of_other_class: bool,
    class_name: String,
    spec: Result<StaticEntrySpec, String>,
}

/// The entry fields that both resource kinds have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct EntryProperties {
    x509_svid_ttl: Option<Duration>,
    jwt_svid_ttl: Option<Duration>,
    federates_with: BTreeSet<TrustDomain>,
    admin: bool,
    downstream: bool,
    hint: String,
    key_type: KeyType,
    require_post_quantum: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClusterSpiffeIdSpec {
    #[serde(rename = "spiffeIDTemplate")]
    spiffe_id_template: String,
    ttl: String,
    jwt_ttl: String,
    dns_name_templates: Vec<String>,
    workload_selector_templates: Vec<String>,
    federates_with: Vec<String>,
    namespace_selector: Option<LabelSelector>,
    pod_selector: Option<LabelSelector>,
    admin: bool,
    downstream: bool,
    #[serde(rename = "autoPopulateDNSNames")]
    auto_populate_dns_names: bool,
    hint: String,
    key_type: String,
    require_post_quantum: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StaticEntrySpec {
    #[serde(rename = "spiffeID")]
    spiffe_id: String,
    #[serde(rename = "parentID")]
    parent_id: String,
    selectors: Vec<String>,
    federates_with: Vec<String>,
    #[serde(rename = "x509SVIDTTL")]
    x509_svid_ttl: String,
    #[serde(rename = "jwtSVIDTTL")]
    jwt_svid_ttl: String,
    #[serde(rename = "dnsNames")]
    dns_names: Vec<String>,
    hint: String,
    admin: bool,
    downstream: bool,
    #[serde(rename = "storeSVID")]
    store_svid: bool,
    key_type: String,
    require_post_quantum: bool,
}

fn read_metadata(object: &Value) -> ObjectMetadata {
    let metadata = object.get("metadata").map(ObjectMetadata::deserialize);
    ObjectMetadata {
        // Cleared so that a status update is not seen as a change.
        resource_version: String::new(),
        ..metadata.and_then(Result::ok).unwrap_or_default()
    }
}

fn read_class_name(object: &Value) -> String {
    let class_name = object.pointer("/spec/className").and_then(Value::as_str);
    class_name.unwrap_or_default().to_owned()
}

fn read_spec<T: for<'a> Deserialize<'a>>(object: &Value) -> Result<T, String> {
    let spec = object.get("spec").ok_or("spec is missing")?;
    T::deserialize(spec).map_err(|error| error.to_string())
}

impl From<Value> for ClusterSpiffeId {
    fn from(object: Value) -> Self {
        let (metadata, spec) = (
            read_metadata(&object),
            read_spec::<ClusterSpiffeIdSpec>(&object),
        );
        let selection = spec.as_ref().ok().map(|spec| PodSelection {
            namespace_selector: spec.namespace_selector.clone().unwrap_or_default(),
            pod_selector: spec.pod_selector.clone().unwrap_or_default(),
        });
        let is_fallback = object.pointer("/spec/fallback") == Some(&Value::Bool(true))
            || metadata
                .labels
                .get(FALLBACK_LABEL)
                .is_some_and(|value| value == "true");
        Self {
            metadata,
            class_name: read_class_name(&object),
            has_foreign_status: object.get("status").is_some(),
            is_of_other_class: false,
            is_fallback,
            selection,
            rule: spec.and_then(PodEntryRule::new),
        }
    }
}

impl ClusterSpiffeId {
    /// Returns true if the spec cannot produce an entry, whatever the pod.
    pub fn is_invalid(&self, settings: &EntrySettings) -> bool {
        match &self.rule {
            Ok(rule) => {
                (rule.properties.admin || rule.properties.downstream)
                    && settings.needs_allow_roles()
            }
            Err(_) => !self.is_of_other_class,
        }
    }

    /// Disables the resource if it belongs to another class.
    pub fn check_class(&mut self, settings: &EntrySettings) {
        match settings.check_class(&self.class_name) {
            Ok(()) => self.has_foreign_status = false,
            Err(problem) => {
                self.is_of_other_class = true;
                (self.selection, self.rule) = (None, Err(problem));
            }
        }
    }
}

impl From<Value> for ClusterStaticEntry {
    fn from(object: Value) -> Self {
        Self {
            metadata: read_metadata(&object),
            has_foreign_status: object.get("status").is_some(),
            is_of_other_class: false,
            class_name: read_class_name(&object),
            spec: read_spec(&object),
        }
    }
}

impl PodEntryRule {
    fn new(fields: ClusterSpiffeIdSpec) -> Result<Self, String> {
        if fields.spiffe_id_template.is_empty() {
            return Err("spiffeIDTemplate is missing".to_owned());
        }
        let read = |name: &str, text: &String| {
            Template::parse(text).map_err(|error| format!("{name}: {error}"))
        };
        let read_all = |name: &str, texts: &[String]| -> Result<Vec<_>, String> {
            texts.iter().map(|text| read(name, text)).collect()
        };
        Ok(Self {
            spiffe_id: read("spiffeIDTemplate", &fields.spiffe_id_template)?,
            dns_names: read_all("dnsNameTemplates", &fields.dns_name_templates)?,
            selectors: read_all(
                "workloadSelectorTemplates",
                &fields.workload_selector_templates,
            )?,
            properties: EntryProperties {
                x509_svid_ttl: read_ttl("ttl", &fields.ttl)?,
                jwt_svid_ttl: read_ttl("jwtTtl", &fields.jwt_ttl)?,
                federates_with: read_domains(&fields.federates_with)?,
                admin: fields.admin,
                downstream: fields.downstream,
                hint: fields.hint,
                key_type: read_key_type(&fields.key_type, fields.require_post_quantum)?,
                require_post_quantum: fields.require_post_quantum,
            },
            adds_service_dns_names: fields.auto_populate_dns_names,
        })
    }

    /// Renders the entry for a pod on the node of agent `parent_id`. `template_context` is the data available to
    /// templates.
    ///
    /// # Errors
    /// If a template fails or produces an invalid value.
    pub fn entry_for_pod(
        &self,
        id: EntryId,
        parent_id: &SpiffeId,
        pod_uid: &str,
        template_context: &Value,
        service_names: &[String],
    ) -> Result<RegistrationEntry, String> {
        let render = |name: &str, template: &Template| {
            template
                .render(template_context)
                .map_err(|error| format!("{name}: {error}"))
        };
        let spiffe_id = render("spiffeIDTemplate", &self.spiffe_id)?;
        let spiffe_id = SpiffeId::parse(&spiffe_id)
            .map_err(|error| format!("spiffeIDTemplate gives {spiffe_id:?}: {error}"))?;
        let mut selectors = Selectors::from([read_selector(&format!("k8s:pod-uid:{pod_uid}"))?]);
        for template in &self.selectors {
            selectors.insert(read_selector(&render(
                "workloadSelectorTemplates",
                template,
            )?)?);
        }
        let mut dns_names: Vec<String> = Vec::new();
        for template in &self.dns_names {
            dns_names.push(render("dnsNameTemplates", template)?);
        }
        dns_names.extend_from_slice(service_names);
        let mut seen = BTreeSet::new();
        dns_names.retain(|name| seen.insert(name.clone()));
        let entry = self
            .properties
            .entry(id, spiffe_id, parent_id.clone(), selectors);
        Ok(RegistrationEntry { dns_names, ..entry })
    }
}

impl ClusterStaticEntry {
    /// Disables the resource if it belongs to another class.
    pub fn check_class(&mut self, settings: &EntrySettings) {
        match settings.check_class(&self.class_name) {
            Ok(()) => self.has_foreign_status = false,
            Err(problem) => (self.is_of_other_class, self.spec) = (true, Err(problem)),
        }
    }

    /// Returns the reason why the spec is unreadable or ignored.
    pub fn spec_problem(&self) -> Option<&str> {
        self.spec.as_ref().err().map(String::as_str)
    }

    /// Converts the resource to an entry.
    ///
    /// # Errors
    /// If the spec is invalid.
    pub fn to_entry(&self, id: EntryId) -> Result<RegistrationEntry, String> {
        let spec = self.spec.as_ref().map_err(Clone::clone)?;
        let read = |name: &str, text: &str| {
            SpiffeId::parse(text).map_err(|error| format!("{name}: {error}"))
        };
        let selectors = spec.selectors.iter().map(|text| read_selector(text));
        let properties = EntryProperties {
            x509_svid_ttl: read_ttl("x509SVIDTTL", &spec.x509_svid_ttl)?,
            jwt_svid_ttl: read_ttl("jwtSVIDTTL", &spec.jwt_svid_ttl)?,
            federates_with: read_domains(&spec.federates_with)?,
            admin: spec.admin,
            downstream: spec.downstream,
            hint: spec.hint.clone(),
            key_type: read_key_type(&spec.key_type, spec.require_post_quantum)?,
            require_post_quantum: spec.require_post_quantum,
        };
        let (spiffe_id, parent_id) = (
            read("spiffeID", &spec.spiffe_id)?,
            read("parentID", &spec.parent_id)?,
        );
        let selectors = selectors.collect::<Result<Selectors, String>>()?;
        Ok(RegistrationEntry {
            dns_names: spec.dns_names.clone(),
            store_svid: spec.store_svid,
            ..properties.entry(id, spiffe_id, parent_id, selectors)
        })
    }
}

impl EntryProperties {
    fn entry(
        &self,
        id: EntryId,
        spiffe_id: SpiffeId,
        parent_id: SpiffeId,
        selectors: Selectors,
    ) -> RegistrationEntry {
        RegistrationEntry {
            id,
            revision: 0,
            spiffe_id,
            parent_id,
            selectors,
            x509_svid_ttl: self.x509_svid_ttl,
            jwt_svid_ttl: self.jwt_svid_ttl,
            federates_with: self.federates_with.clone(),
            admin: self.admin,
            downstream: self.downstream,
            expires_at: None,
            dns_names: Vec::new(),
            store_svid: false,
            hint: self.hint.clone(),
            created_at: Timestamp::UNIX_EPOCH,
            disable_x509_svid_prefetch: false,
            jwt_svid_include_jti: false,
            key_type: self.key_type,
            require_post_quantum: self.require_post_quantum,
            owner: String::new(),
            jwt_claims: FixedClaims::default(),
            subject: FixedSubject::default(),
        }
    }
}

fn read_selector(text: &str) -> Result<Selector, String> {
    Selector::parse(text).map_err(|error| format!("selector {text:?}: {error}"))
}

fn read_key_type(text: &str, require_post_quantum: bool) -> Result<KeyType, String> {
    let key_type = KeyType::from_field(text).map_err(|error| format!("keyType: {error}"))?;
    if require_post_quantum && !key_type.is_post_quantum() {
        return Err(format!(
            "requirePostQuantum needs keyType ml-dsa-65, not {key_type}"
        ));
    }
    Ok(key_type)
}

/// Parses a Go duration. An empty or zero value selects the default.
fn read_ttl(name: &str, text: &str) -> Result<Option<Duration>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let ttl = go_duration::parse(text)
        .ok_or_else(|| format!("{name}: {text:?} is not a duration, such as 1h30m"))?;
    Ok(Some(ttl).filter(|ttl| !ttl.is_zero()))
}

fn read_domains(names: &[String]) -> Result<BTreeSet<TrustDomain>, String> {
    let read = |name: &String| {
        TrustDomain::from_id_or_name(name)
            .map_err(|error| format!("federatesWith {name:?}: {error}"))
    };
    names.iter().map(read).collect()
}
