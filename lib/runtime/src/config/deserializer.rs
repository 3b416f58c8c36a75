//! Deserializes configuration types from the value tree, and records the line and key of an error.
//!
//! The generic methods are compiled for every configuration type, so each calls as few visitor methods as it can.

use std::fmt;
use std::iter::Enumerate;
use std::slice::Iter;

use serde::de::value::{BorrowedStrDeserializer, MapAccessDeserializer};
use serde::de::{
    self, DeserializeSeed, Deserializer, Expected, MapAccess, SeqAccess, Unexpected, Visitor,
};

use super::ConfigFormat;
use super::tree::{Node, Value};

/// A syntax error or an invalid value. It is boxed because derived code moves it at every field.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
pub(super) struct ParseError(pub Box<Fault>);

#[derive(Debug)]
pub(super) struct Fault {
    pub line: Option<u64>,
    /// The path from the root to the invalid value, or to the table that has the unknown key.
    pub path: Vec<Step>,
    pub message: String,
    /// An unknown key and the valid ones.
    pub unknown: Option<(String, &'static [&'static str])>,
}

#[derive(Debug)]
pub(super) enum Step {
    Key(String),
    Index(usize),
}

impl ParseError {
    pub fn new(line: Option<u64>, message: String) -> Self {
        Self(Box::new(Fault {
            line,
            path: Vec::new(),
            message,
            unknown: None,
        }))
    }

    /// Sets the line, unless a nested value has already set it.
    pub fn at(mut self, node: &Node) -> Self {
        self.0.line.get_or_insert(node.line);
        self
    }

    fn under(mut self, step: Step) -> Self {
        self.0.path.insert(0, step);
        self
    }

    fn under_key(self, key: &Node) -> Self {
        self.under(Step::Key(key.as_text().unwrap_or("?").to_owned()))
    }

    fn at_key(self, key: &Node) -> Self {
        match self.0.unknown {
            Some(_) => self.at(key),
            None => self.at(key).under_key(key),
        }
    }
}

impl Fault {
    /// Formats the path, such as `peers[1].listen`. Returns `None` for the root.
    pub fn key(&self) -> Option<String> {
        let mut text = String::new();
        for step in &self.path {
            match step {
                Step::Key(key) if text.is_empty() => text.push_str(key),
                Step::Key(key) => text.push_str(&format!(".{key}")),
                Step::Index(index) => text.push_str(&format!("[{index}]")),
            }
        }
        (!text.is_empty()).then_some(text)
    }
}

impl de::Error for ParseError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(None, message.to_string())
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> Self {
        // Code that wraps this error keeps only its message.
        let mut error = Self::custom(de::value::Error::unknown_field(field, expected));
        error.0.unknown = Some((field.to_owned(), expected));
        error
    }
}

impl Node {
    fn wrong_type(&self, expected: &dyn Expected) -> ParseError {
        let found = match &self.value {
            Value::Null => Unexpected::Other("null"),
            Value::Bool(value) => Unexpected::Bool(*value),
            Value::Signed(value) => Unexpected::Signed(*value),
            Value::Unsigned(value) => Unexpected::Unsigned(*value),
            Value::Float(value) => Unexpected::Float(*value),
            // Any file is a YAML string, including a token or a key that was given in place of a kubeconfig.
            Value::Text(_) if self.yaml_text.is_some() => Unexpected::Other("string"),
            Value::Text(text) => Unexpected::Str(text),
            Value::List(_) => Unexpected::Seq,
            Value::Table(_) => Unexpected::Map,
        };
        de::Error::invalid_type(found, expected)
    }

    /// Parses a quoted YAML scalar as if it had no quotes.
    fn unquoted(&self) -> Option<Self> {
        if !matches!(self.value, Value::Text(_)) {
            return None;
        }
        Self::parse(self.yaml_text.as_deref()?, ConfigFormat::Yaml).ok()
    }

    fn visit_primitive<'de, V: Visitor<'de>>(&self, visitor: V) -> Result<V::Value, ParseError> {
        match self.unquoted().as_ref().unwrap_or(self).value {
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Signed(value) => visitor.visit_i64(value),
            Value::Unsigned(value) => visitor.visit_u64(value),
            Value::Float(value) => visitor.visit_f64(value),
            _ => Err(self.wrong_type(&visitor)),
        }
    }
}

macro_rules! forward {
    ($target:ident: $($method:ident($($argument:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $argument,)* visitor: V) -> Result<V::Value, ParseError> {
            self.$target(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &'de Node {
    type Error = ParseError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParseError> {
        match &self.value {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(*value),
            Value::Signed(value) => visitor.visit_i64(*value),
            Value::Unsigned(value) => visitor.visit_u64(*value),
            Value::Float(value) => visitor.visit_f64(*value),
            Value::Text(text) => visitor.visit_borrowed_str(text),
            Value::List(_) => self.deserialize_seq(visitor),
            Value::Table(_) => self.deserialize_map(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParseError> {
        match self.as_text() {
            Some(text) => visitor.visit_str(text),
            None => Err(self.wrong_type(&visitor)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParseError> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParseError> {
        match &self.value {
            Value::List(items) => visitor.visit_seq(Items(items.iter().enumerate())),
            _ => Err(self.wrong_type(&visitor)),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParseError> {
        match &self.value {
            Value::Table(entries) => visitor.visit_map(Entries(entries)),
            _ => Err(self.wrong_type(&visitor)),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ParseError> {
        match (&self.value, self.as_text()) {
            (_, Some(name)) => visitor.visit_enum(BorrowedStrDeserializer::new(name)),
            (Value::Table(entries), _) if entries.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(Entries(entries)))
            }
            _ => Err(self.wrong_type(&"a string, or a table with exactly one key")),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ParseError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ParseError> {
        match &self.value {
            // TOML has no null.
            Value::Table(entries) if entries.is_empty() => visitor.visit_unit(),
            _ => self.deserialize_any(visitor),
        }
    }

    forward! { visit_primitive:
        deserialize_bool() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64()
    }
    forward! { deserialize_str: deserialize_char() deserialize_string() deserialize_identifier() }
    forward! { deserialize_seq: deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize) }
    forward! { deserialize_map: deserialize_struct(&'static str, &'static [&'static str]) }
    serde::forward_to_deserialize_any! { bytes byte_buf unit_struct ignored_any }
}

struct Items<'de>(Enumerate<Iter<'de, Node>>);

impl<'de> SeqAccess<'de> for Items<'de> {
    type Error = ParseError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, ParseError> {
        let Some((index, item)) = self.0.next() else {
            return Ok(None);
        };
        match seed.deserialize(item) {
            Ok(value) => Ok(Some(value)),
            Err(error) => Err(error.at(item).under(Step::Index(index))),
        }
    }
}

/// The entries of a table whose values have not been read yet.
struct Entries<'de>(&'de [(Node, Node)]);

impl<'de> MapAccess<'de> for Entries<'de> {
    type Error = ParseError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, ParseError> {
        let [(key, _), ..] = self.0 else {
            return Ok(None);
        };
        match seed.deserialize(key) {
            Ok(value) => Ok(Some(value)),
            Err(error) => Err(error.at_key(key)),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, ParseError> {
        let [(key, value), rest @ ..] = self.0 else {
            return Err(de::Error::custom("the table has no more values"));
        };
        self.0 = rest;
        seed.deserialize(value)
            .map_err(|error| error.at(value).under_key(key))
    }
}
