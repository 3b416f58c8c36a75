//! A JSON parser for untrusted input that detects duplicate member names.
//!
//! Parsers that handle duplicates differently can interpret the same input as different documents, which undermines
//! signatures and other checks. Duplicates are therefore recorded, and an object that contains one cannot be converted
//! to a plain value. A [`JsonNode`] never panics, and its recursion is bounded by `serde_json`'s limit of 128 levels.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

/// A parsed value that keeps track of duplicate members.
#[derive(Debug, Clone, PartialEq)]
#[expect(missing_docs, reason = "the variants are the types of JSON")]
pub enum JsonNode {
    Null,
    Bool(bool),
    Number(Number),
    String(String),
    Array(Vec<JsonNode>),
    Object(JsonObject),
}

/// An object and its first duplicated member name, if any.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct JsonObject {
    members: BTreeMap<String, JsonNode>,
    duplicate_name: Option<String>,
}

/// The input is not an unambiguous JSON object.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum JsonError {
    #[error("not well-formed JSON")]
    Syntax(#[source] serde_json::Error),
    #[error("member {name:?} occurs twice")]
    DuplicateMember { name: String },
    #[error("not a JSON object")]
    NotAnObject,
}

impl JsonObject {
    /// Parses an object that has no duplicate members at the top level. The caller must check nested objects.
    pub fn parse(bytes: &[u8]) -> Result<Self, JsonError> {
        match serde_json::from_slice(bytes).map_err(JsonError::Syntax)? {
            JsonNode::Object(Self {
                duplicate_name: Some(name),
                ..
            }) => Err(JsonError::DuplicateMember { name }),
            JsonNode::Object(object) => Ok(object),
            _ => Err(JsonError::NotAnObject),
        }
    }

    /// Returns the member, or its first occurrence if it is duplicated.
    pub fn get(&self, name: &str) -> Option<&JsonNode> {
        self.members.get(name)
    }

    /// Returns the member if it is present and a string.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name).and_then(JsonNode::text)
    }

    /// Returns the first name that occurs twice in this object.
    pub fn duplicate_member_name(&self) -> Option<&str> {
        self.duplicate_name.as_deref()
    }

    /// Converts the object to a plain map. Fails if there is a duplicate at any level.
    pub fn into_map(self) -> Result<Map<String, Value>, JsonError> {
        if let Some(name) = self.duplicate_name {
            return Err(JsonError::DuplicateMember { name });
        }
        self.members
            .into_iter()
            .map(|(name, node)| Ok((name, node.into_value()?)))
            .collect()
    }
}

impl JsonNode {
    /// Returns the value if it is a string.
    pub fn text(&self) -> Option<&str> {
        if let Self::String(text) = self {
            Some(text)
        } else {
            None
        }
    }

    fn into_value(self) -> Result<Value, JsonError> {
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(flag) => Value::Bool(flag),
            Self::Number(number) => Value::Number(number),
            Self::String(text) => Value::String(text),
            Self::Array(nodes) => Value::Array(
                nodes
                    .into_iter()
                    .map(Self::into_value)
                    .collect::<Result<_, _>>()?,
            ),
            Self::Object(object) => Value::Object(object.into_map()?),
        })
    }
}

impl<'de> Deserialize<'de> for JsonNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = JsonNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<JsonNode, E> {
        Ok(JsonNode::Null)
    }

    fn visit_bool<E>(self, flag: bool) -> Result<JsonNode, E> {
        Ok(JsonNode::Bool(flag))
    }

    fn visit_u64<E>(self, number: u64) -> Result<JsonNode, E> {
        Ok(JsonNode::Number(number.into()))
    }

    fn visit_i64<E>(self, number: i64) -> Result<JsonNode, E> {
        Ok(JsonNode::Number(number.into()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<JsonNode, E> {
        // JSON cannot represent infinity, and serde_json rejects numbers that would overflow to it.
        Ok(Number::from_f64(number).map_or(JsonNode::Null, JsonNode::Number))
    }

    fn visit_str<E>(self, text: &str) -> Result<JsonNode, E> {
        Ok(JsonNode::String(text.to_owned()))
    }

    fn visit_string<E>(self, text: String) -> Result<JsonNode, E> {
        Ok(JsonNode::String(text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<JsonNode, A::Error> {
        let mut nodes = Vec::new();
        while let Some(node) = items.next_element()? {
            nodes.push(node);
        }
        Ok(JsonNode::Array(nodes))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<JsonNode, A::Error> {
        let mut object = JsonObject::default();
        while let Some((name, node)) = entries.next_entry::<String, JsonNode>()? {
            match object.members.entry(name) {
                Entry::Vacant(vacant) => {
                    vacant.insert(node);
                }
                Entry::Occupied(first) => {
                    object
                        .duplicate_name
                        .get_or_insert_with(|| first.key().clone());
                }
            }
        }
        Ok(JsonNode::Object(object))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn map(text: &str) -> Result<Map<String, Value>, JsonError> {
        JsonObject::parse(text.as_bytes())?.into_map()
    }

    #[test]
    fn values_come_through_unchanged() {
        let text = r#"{"a":[1,-2,1.5,18446744073709551615,null,true,"x"],"b":{"c":{}}}"#;
        assert_eq!(
            Value::Object(map(text).unwrap()),
            serde_json::from_str::<Value>(text).unwrap()
        );
    }

    #[test]
    fn a_duplicate_is_found_at_every_level() {
        for text in [
            r#"{"a":1,"a":1}"#,
            r#"{"a":{"b":1,"b":2}}"#,
            r#"{"a":[{"b":1,"b":2}]}"#,
            r#"{"a":1,"\u0061":2}"#,
        ] {
            assert!(
                matches!(map(text), Err(JsonError::DuplicateMember { .. })),
                "{text}"
            );
        }
    }

    #[test]
    fn what_is_not_one_object_is_refused() {
        for text in ["[]", "null", "1", "\"a\""] {
            assert!(matches!(map(text), Err(JsonError::NotAnObject)), "{text}");
        }
        for text in [
            "",
            "{",
            "{}{}",
            "{} x",
            "{\"a\":1e999}",
            "{'a':1}",
            "\u{feff}{}",
        ] {
            assert!(matches!(map(text), Err(JsonError::Syntax(_))), "{text}");
        }
        assert_eq!(Value::Object(map(" {} ").unwrap()), json!({}));
    }

    #[test]
    fn depth_is_bounded() {
        let deep = format!("{{\"a\":{}{}}}", "[".repeat(100_000), "]".repeat(100_000));
        assert!(matches!(map(&deep), Err(JsonError::Syntax(_))));
    }

    proptest! {
        #[test]
        fn any_bytes_are_parsed_or_refused_without_panic(bytes in any::<Vec<u8>>()) {
            let _ = JsonObject::parse(&bytes).and_then(JsonObject::into_map);
        }

        #[test]
        fn without_duplicates_it_agrees_with_serde_json(text in "[\\[\\]{}\",:a0-9.e-]{0,24}") {
            match (map(&text), serde_json::from_str::<Value>(&text)) {
                (Ok(ours), Ok(theirs)) => prop_assert_eq!(Value::Object(ours), theirs),
                (Ok(_), Err(_)) => prop_assert!(false, "accepted what serde_json refuses"),
                (Err(JsonError::Syntax(_)), Ok(_)) => prop_assert!(false, "refused good syntax"),
                _ => {}
            }
        }
    }
}
