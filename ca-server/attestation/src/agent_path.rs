//! Templates for the paths of agent IDs, such as `/x509pop/{{ .Fingerprint }}`.
//!
//! A substituted value never spans more than one path segment. Values that contain characters not allowed in a SPIFFE
//! ID are rejected, and are never escaped, truncated or normalised. Each segment contains at most one variable, so
//! different values never produce the same path.

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use thiserror::Error;

use super::AttestationError;

/// The variable for the method's name, as in SPIRE's templates.
const PLUGIN_NAME: &str = "PluginName";

/// An error parsing a template.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TemplateError {
    /// The template would produce paths outside its method's prefix.
    #[error("the path must start with /{0}/")]
    ReservedPath(&'static str),
    /// The template uses an unknown variable.
    #[error("unknown variable {name:?}; this attestor provides {known_names}")]
    UnknownValue {
        name: String,
        /// Names that the template may use.
        known_names: String,
    },
    /// A segment contains more than one variable, which could make the path ambiguous.
    #[error("{0:?} has more than one variable; separate them with /")]
    AmbiguousValues(String),
    /// A segment is not valid in a SPIFFE ID.
    #[error("invalid path segment {0:?}: only letters, digits and -._ are allowed")]
    InvalidSegment(String),
}

/// A path segment: literal text, optionally followed by a variable and more text.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Segment {
    before: String,
    value: Option<&'static str>,
    after: String,
}

/// The agent path template for an attestation method.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentPathTemplate {
    method: &'static str,
    /// The segments after the method's name.
    segments: Vec<Segment>,
}

impl AgentPathTemplate {
    /// Parses a template that may use these variables.
    ///
    /// # Errors
    /// [`TemplateError`].
    pub fn parse(
        method: &'static str,
        template: &str,
        variable_names: &[&'static str],
    ) -> Result<Self, TemplateError> {
        let rest = template.strip_prefix('/');
        let (first, rest) = rest
            .and_then(|rest| rest.split_once('/'))
            .ok_or(TemplateError::ReservedPath(method))?;
        if first != method && named(first) != Some(("", PLUGIN_NAME, "")) {
            return Err(TemplateError::ReservedPath(method));
        }
        let segments = rest
            .split('/')
            .map(|text| Segment::parse(text, variable_names));
        Ok(Self {
            method,
            segments: segments.collect::<Result<_, _>>()?,
        })
    }

    /// Builds an agent's ID from these values.
    ///
    /// # Errors
    /// If a value is missing or not valid in a SPIFFE ID.
    pub fn agent_id(
        &self,
        trust_domain: &TrustDomain,
        values: &[(&str, &str)],
    ) -> Result<SpiffeId, AttestationError> {
        let mut tail = Vec::with_capacity(self.segments.len());
        for segment in &self.segments {
            let mut text = segment.before.clone();
            if let Some(name) = segment.value {
                let found = values.iter().find(|(known, _)| *known == name);
                let value = found.map_or("", |(_, value)| *value);
                if value.is_empty() || !value.chars().all(is_allowed) {
                    return Err(unfit(name, value));
                }
                text.push_str(value);
                text.push_str(&segment.after);
            }
            tail.push(text);
        }
        let tail = tail.join("/");
        SpiffeId::agent_id(trust_domain, self.method, &tail).map_err(|_| unfit("path", &tail))
    }
}

impl Segment {
    fn parse(text: &str, variable_names: &[&'static str]) -> Result<Self, TemplateError> {
        let (before, value, after) = match named(text) {
            Some((_, _, after)) if after.contains("{{") => {
                return Err(TemplateError::AmbiguousValues(text.to_owned()));
            }
            Some((before, name, after)) => {
                let known = variable_names.iter().find(|known| **known == name);
                let known = known.ok_or_else(|| TemplateError::UnknownValue {
                    name: name.to_owned(),
                    known_names: variable_names.join(", "),
                })?;
                (before, Some(*known), after)
            }
            None => (text, None, ""),
        };
        let is_path = value.is_some() || !matches!(text, "" | "." | "..");
        if !is_path || !before.chars().chain(after.chars()).all(is_allowed) {
            return Err(TemplateError::InvalidSegment(text.to_owned()));
        }
        Ok(Self {
            before: before.to_owned(),
            value,
            after: after.to_owned(),
        })
    }
}

/// Splits `text` around its first `{{ .Name }}` into the prefix, the name and the suffix.
fn named(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once("{{")?;
    let (name, after) = rest.split_once("}}")?;
    Some((before, name.trim().strip_prefix('.')?, after))
}

const fn is_allowed(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_')
}

fn unfit(name: &str, value: &str) -> AttestationError {
    let value: String = value.chars().take(64).collect();
    AttestationError::Refused(format!(
        "the node's {name} is {value:?}, which is not valid in a SPIFFE ID"
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use proptest::prelude::*;

    use super::*;

    fn parse(template: &str) -> Result<AgentPathTemplate, TemplateError> {
        AgentPathTemplate::parse("x509pop", template, &["Name", "Serial"])
    }

    fn render(template: &str, name: &str) -> Option<String> {
        let domain = TrustDomain::parse("example.org").unwrap();
        let made = parse(template)
            .unwrap()
            .agent_id(&domain, &[("Name", name)]);
        made.ok().map(|id| id.path().to_owned())
    }

    #[test]
    fn spires_templates_are_understood_and_others_refused() {
        for template in ["/x509pop/{{ .Name }}", "/{{ .PluginName }}/{{.Name}}"] {
            let path = render(template, "web-1").unwrap();
            assert_eq!(path, "/spire/agent/x509pop/web-1");
        }
        assert_eq!(
            render("/x509pop/a/n-{{ .Name }}.x/b", "1").unwrap(),
            "/spire/agent/x509pop/a/n-1.x/b"
        );
        use TemplateError::{AmbiguousValues, InvalidSegment, ReservedPath, UnknownValue};
        for template in ["", "/", "/x509pop", "x509pop/a", "/join_token/{{ .Name }}"] {
            assert!(
                matches!(parse(template), Err(ReservedPath(_))),
                "{template}"
            );
        }
        let crowded = parse("/x509pop/{{ .Name }}-{{ .Serial }}");
        assert!(matches!(crowded, Err(AmbiguousValues(_))));
        assert!(matches!(
            parse("/x509pop/{{ .Other }}"),
            Err(UnknownValue { .. })
        ));
        for template in [
            "/x509pop/",
            "/x509pop/..",
            "/x509pop/a//b",
            "/x509pop/{{ x",
            "/x509pop/a%2f",
        ] {
            assert!(
                matches!(parse(template), Err(InvalidSegment(_))),
                "{template}"
            );
        }
    }

    /// CVE-2021-27099: values with `..` and encoded slashes took over other nodes' paths.
    #[test]
    fn values_that_would_change_the_path_are_refused_and_never_repaired() {
        for value in [
            "",
            ".",
            "..",
            "a/b",
            "../server",
            "a%2fb",
            "a b",
            "ä",
            "a\0",
            "{{ .Name }}",
        ] {
            assert_eq!(render("/x509pop/{{ .Name }}", value), None, "{value:?}");
        }
    }

    proptest! {
        #[test]
        fn a_path_has_the_value_as_it_is_or_there_is_none(value in "[a-z./%{} é-]{0,6}") {
            if let Some(path) = render("/x509pop/{{ .Name }}", &value) {
                prop_assert_eq!(path, format!("/spire/agent/x509pop/{value}"));
            }
        }
    }
}
