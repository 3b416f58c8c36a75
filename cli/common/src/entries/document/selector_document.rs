//! Entry selectors, written as strings (`unix:uid:1000`) or objects (`{type, value}`). Either a single selector or a
//! list is accepted.

use mintmark_client::failure::Failure;
use mintmark_identity::selector::Selector;
use mintmark_proto::code;
use mintmark_proto::spire::types;
use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};

/// A selector, as text or as an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum SelectorDocument {
    /// `kind:value`.
    Text(String),
    /// The form used in SPIRE's files.
    Object {
        /// Kind, such as `unix`.
        #[serde(rename = "type")]
        kind: String,
        /// Value, such as `uid:1000`.
        value: String,
    },
}

impl std::fmt::Display for SelectorDocument {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Object { kind, value } => write!(f, "{kind}:{value}"),
        }
    }
}

impl SelectorDocument {
    pub fn to_wire(&self) -> Result<types::Selector, Failure> {
        Ok((&self.parse()?).into())
    }

    pub fn parse(&self) -> Result<Selector, Failure> {
        let parsed = match self {
            Self::Text(text) => text.parse::<Selector>(),
            Self::Object { kind, value } => Selector::new(kind, value),
        };
        parsed.map_err(|e| {
            let text = self.to_string();
            let next = if text.starts_with('/') {
                format!("did you mean unix:path:{text}?")
            } else {
                "use the format type:value, such as unix:uid:1000".to_owned()
            };
            Failure::new(
                code::SELECTOR_INVALID,
                format!("invalid selector: `{text}`"),
            )
            .with_cause(&e)
            .with_next_step(next)
        })
    }
}

impl<'de> Deserialize<'de> for SelectorDocument {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(SelectorVisitor)
    }
}

/// Reports an error if a stray space, which is easy to miss, causes YAML to parse a selector as an object.
struct SelectorVisitor;

impl<'de> Visitor<'de> for SelectorVisitor {
    type Value = SelectorDocument;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a selector, such as unix:uid:1000")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<SelectorDocument, E> {
        Ok(SelectorDocument::Text(text.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<SelectorDocument, A::Error> {
        let (mut kind, mut value) = (None, None);
        while let Some(key) = fields.next_key::<String>()? {
            match key.as_str() {
                "type" => kind = Some(fields.next_value()?),
                "value" => value = Some(fields.next_value()?),
                _ => {
                    let what = format!("remove the space after `{key}:`, as in unix:uid:1000");
                    return Err(serde::de::Error::custom(what));
                }
            }
        }
        let missing = serde::de::Error::missing_field;
        Ok(SelectorDocument::Object {
            kind: kind.ok_or_else(|| missing("type"))?,
            value: value.ok_or_else(|| missing("value"))?,
        })
    }
}

/// Reads a list of selectors, or a single one.
pub fn deserialize_selectors<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<SelectorDocument>, D::Error> {
    struct Selectors;

    impl<'de> Visitor<'de> for Selectors {
        type Value = Vec<SelectorDocument>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list of selectors, such as unix:uid:1000")
        }

        fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Self::Value, E> {
            SelectorVisitor.visit_str(text).map(|one| vec![one])
        }

        fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Self::Value, A::Error> {
            SelectorVisitor.visit_map(fields).map(|one| vec![one])
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
            let mut selectors = Vec::new();
            while let Some(selector) = items.next_element()? {
                selectors.push(selector);
            }
            Ok(selectors)
        }
    }

    deserializer.deserialize_any(Selectors)
}
