//! The claims that an entry adds to its JWT-SVIDs.
//!
//! `apply()` and agents parse them, so changing a rule or the canonical form requires a new format.

use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use super::check_visible_text;
use crate::json::{JsonNode, JsonObject};

/// Maximum size of an entry's claims as compact JSON. Tokens must fit into HTTP headers, which often have 8 KiB.
pub const FIXED_CLAIMS_BYTES_MAX: usize = 2_048;
const DEPTH_MAX: usize = 8;
/// The largest integer that parsers with only floating-point numbers read exactly.
const INTEGER_MAX: u64 = (1 << 53) - 1;

/// The registered claims of RFC 7519, and those that change who may use a token or where. AWS, for example, takes `azp`
/// for the audience.
const RESERVED_NAMES: [&str; 11] = [
    "iss", "sub", "aud", "exp", "nbf", "iat", "jti", "act", "may_act", "azp", "cnf",
];
const RESERVED_PREFIX: &str = "mintmark";

/// Validated claims, stored as compact JSON with sorted names. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FixedClaims(Option<Arc<str>>);

/// An entry cannot have these claims.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FixedClaimsError {
    /// The input is not an unambiguous JSON object.
    #[error("JWT claims must map names to values: {0}")]
    Malformed(String),
    /// The size in bytes exceeds [`FIXED_CLAIMS_BYTES_MAX`].
    #[error("the JWT claims take {0} bytes as JSON; at most {FIXED_CLAIMS_BYTES_MAX} are allowed")]
    TooLarge(usize),
    /// One claim is not allowed.
    #[error("JWT claim {name:?} {problem}")]
    InvalidClaim {
        /// The name of the claim.
        name: String,
        /// The rule that it violates.
        problem: &'static str,
    },
}

impl FixedClaims {
    /// Validates pairs of names and values.
    ///
    /// # Errors
    /// Fails if a name is reserved or repeated, a value is not portable, or the claims are too large.
    pub fn new(pairs: Vec<(String, Value)>) -> Result<Self, FixedClaimsError> {
        let mut claims = Map::new();
        for (name, value) in pairs {
            if let Err(problem) =
                check_name(&name, &claims).and_then(|()| check_value(&value, DEPTH_MAX))
            {
                return Err(FixedClaimsError::InvalidClaim { name, problem });
            }
            claims.insert(name, value);
        }
        if claims.is_empty() {
            return Ok(Self::default());
        }
        let mut object = Value::Object(claims);
        object.sort_all_objects();
        let json = object.to_string();
        if json.len() > FIXED_CLAIMS_BYTES_MAX {
            return Err(FixedClaimsError::TooLarge(json.len()));
        }
        Ok(Self(Some(json.into())))
    }

    fn from_object(object: JsonObject) -> Result<Self, FixedClaimsError> {
        let map = object
            .into_map()
            .map_err(|error| FixedClaimsError::Malformed(error.to_string()))?;
        Self::new(map.into_iter().collect())
    }

    /// Returns true if there are no claims.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the JSON object, or an empty string if there are no claims.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }

    /// Returns the values by name.
    #[must_use]
    pub fn to_map(&self) -> Map<String, Value> {
        let object = self
            .0
            .as_ref()
            .and_then(|json| JsonObject::parse(json.as_bytes()).ok());
        object
            .and_then(|object| object.into_map().ok())
            .unwrap_or_default()
    }

    /// Formats each claim as `NAME=JSON`.
    #[must_use]
    pub fn to_lines(&self) -> Vec<String> {
        let claims = self.to_map().into_iter();
        claims
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    }

    /// Returns the claims that have the same value in both.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let (mut common, other) = (self.to_map(), other.to_map());
        common.retain(|name, value| other.get(name) == Some(&*value));
        Self::new(common.into_iter().collect()).unwrap_or_default()
    }
}

/// Go's JSON parser matches names under Unicode case folding, so it would take `SUB` and `ſub` for `sub`.
fn check_name(name: &str, earlier: &Map<String, Value>) -> Result<(), &'static str> {
    if name.is_empty()
        || !name
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'=')
    {
        return Err("needs a name of printable ASCII characters, without spaces or `=`");
    }
    let lower = name.to_ascii_lowercase();
    if RESERVED_NAMES.contains(&lower.as_str()) || lower.starts_with(RESERVED_PREFIX) {
        return Err("is reserved; choose another name");
    }
    if earlier.keys().any(|other| other.eq_ignore_ascii_case(name)) {
        return Err("occurs twice; for several values, use a list in a file");
    }
    check_visible_text(name)
}

fn check_value(value: &Value, depth_left: usize) -> Result<(), &'static str> {
    let below = depth_left
        .checked_sub(1)
        .ok_or("is nested more than 8 levels deep")?;
    match value {
        Value::Null => Err("has a null value; give it a value, or omit it"),
        Value::Bool(_) => Ok(()),
        // Parsing and printing can change a fraction, so it has no canonical form.
        Value::Number(number) => match number.as_i64() {
            Some(integer) if integer.unsigned_abs() <= INTEGER_MAX => Ok(()),
            _ => Err("has a number that is not an integer of at most 53 bits; quote it"),
        },
        Value::String(text) => check_visible_text(text),
        Value::Array(items) => items.iter().try_for_each(|item| check_value(item, below)),
        Value::Object(members) => members.iter().try_for_each(|(name, member)| {
            check_visible_text(name)?;
            check_value(member, below)
        }),
    }
}

impl FromStr for FixedClaims {
    type Err = FixedClaimsError;

    /// Parses a JSON object. An empty string means no claims.
    fn from_str(json: &str) -> Result<Self, Self::Err> {
        if json.is_empty() {
            return Ok(Self::default());
        }
        if json.len() > FIXED_CLAIMS_BYTES_MAX {
            return Err(FixedClaimsError::TooLarge(json.len()));
        }
        let object = JsonObject::parse(json.as_bytes());
        Self::from_object(object.map_err(|error| FixedClaimsError::Malformed(error.to_string()))?)
    }
}

impl Serialize for FixedClaims {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_map().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for FixedClaims {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let claims = match JsonNode::deserialize(deserializer)? {
            JsonNode::Null => Ok(Self::default()),
            JsonNode::Object(object) => Self::from_object(object),
            _ => Err(FixedClaimsError::Malformed(
                "write, for example, {\"team\": \"payments\"}".to_owned(),
            )),
        };
        claims.map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_claims_have_one_encoding() {
        let claims: FixedClaims = r#"{ "b": {"y": [-1, true], "sub": "\u00e9"}, "a": "{{ x }}" }"#
            .parse()
            .unwrap();
        assert_eq!(
            claims.as_str(),
            r#"{"a":"{{ x }}","b":{"sub":"é","y":[-1,true]}}"#
        );
        assert_eq!(claims.as_str().parse(), Ok(claims));
        assert_eq!("{}".parse::<FixedClaims>().unwrap().as_str(), "");
    }

    #[test]
    fn reserved_ambiguous_and_unportable_claims_are_refused() {
        for name in
            "iss sub aud exp nbf iat jti act azp cnf may_act SUB ſub s\\u0075b Mintmark.x a=b "
                .split(' ')
        {
            assert!(
                format!(r#"{{"{name}":"x"}}"#)
                    .parse::<FixedClaims>()
                    .is_err(),
                "{name}"
            );
        }
        for value in [
            "null",
            "1.5",
            "9007199254740992",
            "[[[[[[[[1]]]]]]]]",
            r#"1,"a":2"#,
            r#"1,"A":2"#,
            r#"{"b":1,"b":2}"#,
            r#""x\ny""#,
            r#"{"\u202e":1}"#,
            r#""/spire/agent/join_token/t""#,
        ] {
            assert!(
                format!(r#"{{"a":{value}}}"#)
                    .parse::<FixedClaims>()
                    .is_err(),
                "{value}"
            );
        }
    }

    #[test]
    fn the_size_is_limited() {
        let sized = |bytes| FixedClaims::new(vec![("a".into(), "x".repeat(bytes).into())]);
        assert_eq!(sized(2_040).unwrap().as_str().parse(), sized(2_040));
        assert_eq!(sized(2_041), Err(FixedClaimsError::TooLarge(2_049)));
    }
}
