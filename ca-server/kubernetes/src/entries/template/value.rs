//! Interprets JSON values as the Go values that Kubernetes would decode them into.

use std::borrow::Cow;

use serde_json::Value;

use super::TemplateError;
use super::go_types::GoType;

#[derive(Debug, Clone, PartialEq)]
pub enum GoValue<'a> {
    /// The value of `.Labels.key` when the key is missing. It evaluates to false and is equal only to itself. Contains
    /// the path for use in error messages.
    Absent(String),
    Bool(bool),
    Int(i64),
    String {
        text: Cow<'a, str>,
        is_named: bool,
    },
    /// A struct, pointer, slice or map. `null` is the zero value.
    Composite(GoType, &'a Value),
}

impl<'a> GoValue<'a> {
    pub fn new(kind: GoType, json: &'a Value) -> Self {
        match kind {
            GoType::BOOL => Self::Bool(json.as_bool().unwrap_or_default()),
            GoType::INT => Self::Int(json.as_i64().unwrap_or_default()),
            GoType::STRING | GoType::NAMED_STRING => Self::String {
                text: json.as_str().unwrap_or_default().into(),
                is_named: kind == GoType::NAMED_STRING,
            },
            _ => Self::Composite(kind, json),
        }
    }

    pub fn string(text: String) -> Self {
        Self::String {
            text: text.into(),
            is_named: false,
        }
    }

    /// Returns a struct field or map value. `path` ends with `name`, and is used only in error messages.
    pub fn field(&self, name: &str, path: &[String]) -> Result<Self, TemplateError> {
        let path = || format!(".{}", path.join("."));
        match *self {
            Self::Composite(kind, json) if kind.pointee().is_none() || !json.is_null() => {
                let (json_name, field) = kind.field(name)?;
                Ok(match json.get(json_name) {
                    None if kind == GoType::MAP => Self::Absent(path()),
                    found => Self::new(field, found.unwrap_or(&Value::Null)),
                })
            }
            _ => Err(TemplateError::Missing(path())),
        }
    }

    /// Dereferences a pointer. Go does this when printing a value, but not when passing it to a function.
    pub fn dereference(self) -> Result<Self, TemplateError> {
        let Self::Composite(kind, json) = self else {
            return Ok(self);
        };
        match kind.pointee() {
            Some(_) if json.is_null() => Err(TemplateError::Missing(
                "value in an optional field".to_owned(),
            )),
            pointee => Ok(Self::new(pointee.unwrap_or(kind), json)),
        }
    }

    /// Returns the length of a string, slice or map.
    pub fn length(&self) -> Option<usize> {
        match self {
            Self::String { text, .. } => Some(text.len()),
            Self::Composite(kind, json) => kind.element().map(|_| match json {
                Value::Array(items) => items.len(),
                Value::Object(pairs) => pairs.len(),
                _ => 0,
            }),
            _ => None,
        }
    }

    /// Any non-nil pointer is true, even if it points to `false`.
    pub fn is_true(&self) -> bool {
        match self {
            Self::Absent(_) => false,
            Self::Bool(value) => *value,
            Self::Int(number) => *number != 0,
            Self::Composite(kind, json) if kind.pointee().is_some() => !json.is_null(),
            _ => self.length() != Some(0),
        }
    }

    pub fn to_text(&self) -> Result<Cow<'_, str>, TemplateError> {
        match self {
            Self::Absent(path) => Err(TemplateError::Missing(path.clone())),
            Self::Bool(value) => Ok(value.to_string().into()),
            Self::Int(number) => Ok(number.to_string().into()),
            Self::String { text, .. } => Ok(Cow::Borrowed(text)),
            Self::Composite(..) => Err(TemplateError::InvalidArguments(
                "only strings, numbers and booleans can be printed".to_owned(),
            )),
        }
    }
}
