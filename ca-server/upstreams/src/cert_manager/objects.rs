//! The subset of cert-manager's issuer and certificate request fields that Mintmark reads.

use std::collections::BTreeMap;

use mintmark_signer::authority::upstream::{UpstreamCause, UpstreamError};
use serde::Deserialize;

/// Maximum number of characters of a condition's message to include in an error.
const MESSAGE_MAX: usize = 300;

#[derive(Debug, Deserialize)]
pub struct ObjectList {
    pub items: Vec<Object>,
}

#[derive(Debug, Deserialize)]
pub struct Object {
    pub metadata: Metadata,
    #[serde(default)]
    pub status: Status,
}

#[derive(Debug, Deserialize)]
pub struct Metadata {
    pub name: String,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Status {
    conditions: Vec<Condition>,
    certificate: String,
    ca: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
    reason: String,
    message: String,
}

impl Condition {
    fn quote(&self) -> String {
        let message: String = self.message.chars().take(MESSAGE_MAX).collect();
        format!("{message:?}")
    }
}

/// The state of a certificate request that has not failed.
pub enum Progress<'a> {
    Issued {
        certificate: &'a str,
        ca: &'a str,
    },
    /// The reason why the request is pending, and the next step.
    Pending(String),
}

impl Status {
    fn condition(&self, name: &str) -> Option<&Condition> {
        self.conditions.iter().find(|one| one.r#type == name)
    }

    fn if_true(&self, name: &str) -> Option<&Condition> {
        self.condition(name).filter(|one| one.status == "True")
    }

    pub fn reason_if_not_ready(&self) -> Option<String> {
        match self.condition("Ready") {
            Some(ready) if ready.status == "True" => None,
            Some(ready) => Some(ready.quote()),
            None => Some("no controller has set its status".to_owned()),
        }
    }

    /// # Errors
    /// If the request can no longer succeed.
    pub fn progress(&self) -> Result<Progress<'_>, UpstreamError> {
        if let Some(denied) = self.if_true("Denied") {
            let problem = format!(
                "the CertificateRequest was denied: {}; allow requests with isCA in the approval policy",
                denied.quote()
            );
            return Err(UpstreamError::new(UpstreamCause::Denied, problem));
        }
        let failed = self
            .condition("Ready")
            .filter(|ready| ready.reason == "Failed");
        if let Some(failed) = self.if_true("InvalidRequest").or(failed) {
            let problem = format!(
                "the issuer rejected the CertificateRequest: {}; check that it can sign CA certificates",
                failed.quote()
            );
            return Err(UpstreamError::new(UpstreamCause::Configuration, problem));
        }
        Ok(match self.reason_if_not_ready() {
            None if !self.certificate.is_empty() => Progress::Issued {
                certificate: &self.certificate,
                ca: &self.ca,
            },
            _ if self.if_true("Approved").is_none() => Progress::Pending(
                "the CertificateRequest was not approved; check that cert-manager runs, and that an approver covers this issuer"
                    .to_owned(),
            ),
            reason => Progress::Pending(format!(
                "{}; check the issuer's status and log",
                reason.as_deref().unwrap_or("the certificate is empty")
            )),
        })
    }
}
