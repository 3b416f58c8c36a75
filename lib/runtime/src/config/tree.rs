//! The value tree that TOML and YAML files are parsed into.
//!
//! Configuration types are deserialized only from this tree, so that each parser is compiled once, instead of once for
//! every type.

use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::NonFiniteFloatPolicy;
use toml::de::{DeTable, DeValue};

use super::ConfigFormat;
use super::deserializer::ParseError;

/// A value and its position in the file.
pub(super) struct Node {
    pub line: u64,
    pub value: Value,
    /// The spelling of a YAML scalar. Its type depends on the field: `007` is a valid name, and `"7"` a valid number.
    pub yaml_text: Option<String>,
}

pub(super) enum Value {
    Null,
    Bool(bool),
    Signed(i64),
    Unsigned(u64),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Table(Vec<(Node, Node)>),
}

impl Node {
    pub fn parse(text: &str, format: ConfigFormat) -> Result<Self, ParseError> {
        match format {
            ConfigFormat::Toml => parse_toml(text),
            ConfigFormat::Yaml => parse_yaml(text),
        }
    }

    pub fn new(line: u64, value: Value) -> Self {
        Self {
            line,
            value,
            yaml_text: None,
        }
    }

    pub fn as_text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => self.yaml_text.as_deref(),
        }
    }
}

/// The byte offsets of a text's line feeds.
struct Lines(Vec<usize>);

impl Lines {
    fn line_at(&self, offset: usize) -> u64 {
        self.0.partition_point(|end| *end < offset) as u64 + 1
    }
}

fn parse_toml(text: &str) -> Result<Node, ParseError> {
    let lines = Lines(text.match_indices('\n').map(|(at, _)| at).collect());
    let table = DeTable::parse(text).map_err(|error| {
        let line = error.span().map(|span| lines.line_at(span.start));
        ParseError::new(line, error.message().to_owned())
    })?;
    from_toml(&DeValue::Table(table.into_inner()), 0, &lines)
}

fn from_toml(value: &DeValue<'_>, offset: usize, lines: &Lines) -> Result<Node, ParseError> {
    let line = lines.line_at(offset);
    let overflow = || ParseError::new(Some(line), "the number is out of range".to_owned());
    let child = |it: &toml::Spanned<DeValue<'_>>| from_toml(it.get_ref(), it.span().start, lines);
    let value = match value {
        DeValue::String(text) => Value::Text(text.to_string()),
        DeValue::Datetime(time) => Value::Text(time.to_string()),
        DeValue::Boolean(value) => Value::Bool(*value),
        DeValue::Float(number) => Value::Float(number.as_str().parse().map_err(|_| overflow())?),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map(Value::Signed)
            .or_else(|_| u64::from_str_radix(number.as_str(), number.radix()).map(Value::Unsigned))
            .map_err(|_| overflow())?,
        DeValue::Array(items) => Value::List(items.iter().map(child).collect::<Result<_, _>>()?),
        DeValue::Table(table) => {
            let mut entries = Vec::new();
            for (key, value) in table {
                let name = Value::Text(key.get_ref().to_string());
                entries.push((
                    Node::new(lines.line_at(key.span().start), name),
                    child(value)?,
                ));
            }
            Value::Table(entries)
        }
    };
    Ok(Node::new(line, value))
}

fn parse_yaml(text: &str) -> Result<Node, ParseError> {
    // The parser's offsets do not count a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    // A hexadecimal ID such as 12e4567 looks like a number that overflows.
    let options = serde_saphyr::options! {
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
    };
    let root = serde_saphyr::from_str_with_options(text, options).map_err(|e| yaml_error(&e))?;
    let root = from_yaml(root, text);
    Ok(match root.value {
        Value::Null => Node::new(1, Value::Table(Vec::new())),
        _ => root,
    })
}

/// Parses any number of YAML documents, and omits the empty ones.
pub(super) fn parse_yaml_documents(text: &str) -> Result<Vec<Node>, ParseError> {
    let text = text.trim_start_matches('\u{feff}');
    // The default limits are sized for configuration files. Those on alias expansion are unchanged.
    let limit = text.len().saturating_add(1_000);
    let options = serde_saphyr::options! {
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        budget: serde_saphyr::budget! {
            max_events: limit,
            max_nodes: limit,
            max_documents: limit,
            max_total_scalar_bytes: limit,
        },
    };
    let roots = serde_saphyr::from_multiple_with_options(text, options);
    let roots = roots.map_err(|error| yaml_error(&error))?.into_iter();
    Ok(roots.map(|root| from_yaml(root, text)).collect())
}

fn yaml_error(error: &serde_saphyr::Error) -> ParseError {
    let message = match error.without_snippet() {
        // The parser's own message advises changing its options.
        serde_saphyr::Error::DuplicateMappingKey { key, .. } => {
            let key = key.as_deref().unwrap_or("?");
            format!("duplicate key `{key}`: merge the two values, or remove one")
        }
        other => other.to_string(),
    };
    ParseError::new(error.location().map(|place| place.line()), message)
}

type YamlNode = serde_saphyr::Spanned<Yaml>;

enum Yaml {
    Scalar(Value),
    List(Vec<YamlNode>),
    Table(Vec<(YamlNode, YamlNode)>),
}

fn from_yaml(node: YamlNode, text: &str) -> Node {
    let child = |node| from_yaml(node, text);
    let value = match node.value {
        Yaml::Scalar(value) => value,
        Yaml::List(items) => Value::List(items.into_iter().map(child).collect()),
        Yaml::Table(entries) => {
            let entries = entries.into_iter();
            Value::Table(entries.map(|(key, it)| (child(key), child(it))).collect())
        }
    };
    let yaml_text = match &value {
        Value::Null | Value::List(_) | Value::Table(_) => None,
        Value::Text(text) => Some(text.clone()),
        _ => spelling(node.defined.span(), text).map(str::to_owned),
    };
    Node {
        line: node.referenced.line(),
        value,
        yaml_text,
    }
}

fn spelling(span: serde_saphyr::Span, text: &str) -> Option<&str> {
    let start = usize::try_from(span.byte_offset()?).ok()?;
    text.get(start..)?
        .get(..usize::try_from(span.byte_len()?).ok()?)
}

impl<'de> Deserialize<'de> for Yaml {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(YamlVisitor)
    }
}

struct YamlVisitor;

impl<'de> Visitor<'de> for YamlVisitor {
    type Value = Yaml;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(Value::Null))
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(Value::Bool(value)))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(Value::Signed(value)))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(Value::Unsigned(value)))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(Value::Float(value)))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(Value::Text(value.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Yaml, A::Error> {
        let items = std::iter::from_fn(|| items.next_element().transpose());
        items.collect::<Result<_, _>>().map(Yaml::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Yaml, A::Error> {
        let entries = std::iter::from_fn(|| entries.next_entry().transpose());
        entries.collect::<Result<_, _>>().map(Yaml::Table)
    }
}
