//! The organisation and unit that an entry sets in the subject of its X.509-SVIDs.
//!
//! `apply()` and agents parse them, so changing a rule or the canonical form requires a new format.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::check_visible_text;

/// The upper bound of both attributes (RFC 5280 appendix A.1).
const VALUE_CHARACTERS_MAX: usize = 64;

/// An organisation, a unit, both or neither, written as `O=Example\, Inc.,OU=Payments`. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FixedSubject(Option<Arc<Attributes>>);

#[derive(Debug, Default, PartialEq, Eq)]
struct Attributes {
    organization: Option<String>,
    unit: Option<String>,
}

/// An entry cannot have this subject.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("subject attribute {attribute:?} {problem}")]
pub struct FixedSubjectError {
    attribute: String,
    problem: &'static str,
}

impl FixedSubject {
    /// Returns true if certificates have the default subject.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The value of `O`.
    #[must_use]
    pub fn organization(&self) -> Option<&str> {
        self.0.as_ref()?.organization.as_deref()
    }

    /// The value of `OU`.
    #[must_use]
    pub fn unit(&self) -> Option<&str> {
        self.0.as_ref()?.unit.as_deref()
    }
}

impl Attributes {
    fn add(&mut self, attribute: &str) -> Result<(), &'static str> {
        let (name, value) = attribute
            .split_once('=')
            .ok_or("is not O=NAME or OU=NAME; write a comma in a name as `\\,`")?;
        let slot = match name.trim_matches(' ') {
            "O" | "o" => &mut self.organization,
            "OU" | "ou" => &mut self.unit,
            _ => {
                return Err(
                    "is not supported; use O=NAME,OU=NAME. The CN is the entry's first DNS name",
                );
            }
        };
        let value = value.trim_matches(' ').replace("\\,", ",");
        if !(1..=VALUE_CHARACTERS_MAX).contains(&value.chars().count()) {
            return Err("needs a value of 1 to 64 characters");
        }
        // Many relying parties search the printed name, and would take `x/CN=admin` for two attributes.
        if value.contains(['=', '\\', '"']) {
            return Err("has `=`, `\\` or `\"` in its value; separate attributes with a comma");
        }
        check_visible_text(&value)?;
        match slot.replace(value) {
            None => Ok(()),
            Some(_) => Err("is repeated; a subject has at most one O and one OU"),
        }
    }
}

impl FromStr for FixedSubject {
    type Err = FixedSubjectError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let (mut attributes, mut previous) = (Attributes::default(), ' ');
        let is_separator = |c: char| std::mem::replace(&mut previous, c) != '\\' && c == ',';
        for attribute in text.split(is_separator) {
            attributes
                .add(attribute)
                .map_err(|problem| FixedSubjectError {
                    attribute: attribute.chars().take(VALUE_CHARACTERS_MAX).collect(),
                    problem,
                })?;
        }
        Ok(Self(Some(Arc::new(attributes))))
    }
}

impl fmt::Display for FixedSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (name, value) in [("O", self.organization()), ("OU", self.unit())] {
            if let Some(value) = value {
                write!(f, "{separator}{name}={}", value.replace(',', "\\,"))?;
                separator = ",";
            }
        }
        Ok(())
    }
}

impl Serialize for FixedSubject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for FixedSubject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_subjects_have_one_encoding() {
        let subject: FixedSubject = r"ou = Zürich, O=Example\, Inc.\,".parse().unwrap();
        assert_eq!(subject.organization(), Some("Example, Inc.,"));
        assert_eq!(subject.to_string(), r"O=Example\, Inc.\,,OU=Zürich");
        assert_eq!(subject.to_string().parse(), Ok(subject));
    }

    #[test]
    fn a_value_cannot_pass_for_another_attribute() {
        let sized = |count| format!("O={}", "é".repeat(count));
        assert!(sized(64).parse::<FixedSubject>().is_ok());
        for text in [
            "x",
            "CN=x",
            "O=",
            "O=a,",
            "O=a,O=b",
            r"O=a\,CN=b",
            "O=a/CN=b",
            "O=a+CN=b",
            r"O=a\3d",
            "O=a\0",
            "O=\"a\"",
            &sized(65),
        ] {
            assert!(text.parse::<FixedSubject>().is_err(), "{text}");
        }
    }
}
