//! Go's built-in template functions, for strings, integers and booleans.

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use serde_json::Value;

use super::go_types::GoType;
use super::value::GoValue;
use super::{TemplateError, append};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Function {
    name: &'static str,
    arguments_min: usize,
    arguments_max: usize,
}

const FUNCTIONS: [(&str, RangeInclusive<usize>); 14] = [
    ("and", 1..=usize::MAX),
    ("or", 1..=usize::MAX),
    ("not", 1..=1),
    ("eq", 2..=usize::MAX),
    ("ne", 2..=2),
    ("lt", 2..=2),
    ("le", 2..=2),
    ("gt", 2..=2),
    ("ge", 2..=2),
    ("index", 2..=2),
    ("len", 1..=1),
    ("slice", 1..=3),
    ("print", 0..=usize::MAX),
    ("printf", 1..=usize::MAX),
];

impl Function {
    pub fn parse(word: &str) -> Result<Self, TemplateError> {
        let found = FUNCTIONS.into_iter().find(|(name, _)| *name == word);
        let (name, arguments) = found.ok_or_else(|| TemplateError::Unsupported(word.to_owned()))?;
        Ok(Self {
            name,
            arguments_min: *arguments.start(),
            arguments_max: *arguments.end(),
        })
    }

    /// Checks the number of arguments, and returns the result type to the extent needed to resolve field references.
    pub fn result_type(self, arguments: &[GoType]) -> Result<GoType, TemplateError> {
        if !(self.arguments_min..=self.arguments_max).contains(&arguments.len()) {
            let problem = format!("`{}` cannot take {} arguments", self.name, arguments.len());
            return Err(TemplateError::InvalidArguments(problem));
        }
        let result = match (self.name, arguments) {
            ("index", [collection, _]) => collection.element(),
            ("and" | "or", [first, rest @ ..]) => {
                rest.iter().all(|one| one == first).then_some(*first)
            }
            _ => None,
        };
        Ok(result.unwrap_or(GoType::COMPUTED))
    }

    /// `and` and `or` use short-circuit evaluation.
    pub fn call<'a>(
        self,
        arguments: impl Iterator<Item = Result<GoValue<'a>, TemplateError>>,
    ) -> Result<GoValue<'a>, TemplateError> {
        let mut values = Vec::new();
        for value in arguments {
            let value = value?;
            if matches!((self.name, value.is_true()), ("and", false) | ("or", true)) {
                return Ok(value);
            }
            values.push(value);
        }
        let result = match (self.name, values.as_slice()) {
            ("and" | "or", [.., last]) => Some(last.clone()),
            ("not", [value]) => Some(GoValue::Bool(!value.is_true())),
            ("eq", [first, others @ ..]) => equals_any(first, others).map(GoValue::Bool),
            ("ne", [first, others @ ..]) => equals_any(first, others).map(|is| GoValue::Bool(!is)),
            ("lt", [a, b]) => compare(a, b).map(|order| GoValue::Bool(order.is_lt())),
            ("le", [a, b]) => compare(a, b).map(|order| GoValue::Bool(order.is_le())),
            ("gt", [a, b]) => compare(a, b).map(|order| GoValue::Bool(order.is_gt())),
            ("ge", [a, b]) => compare(a, b).map(|order| GoValue::Bool(order.is_ge())),
            ("index", [collection, key]) => index(collection, key)?,
            ("len", [value]) => value
                .length()
                .and_then(|length| length.try_into().ok())
                .map(GoValue::Int),
            ("slice", [value, bounds @ ..]) => slice(value, bounds),
            ("print", values) => Some(GoValue::string(print(values)?)),
            (
                "printf",
                [
                    GoValue::String {
                        text,
                        is_named: false,
                    },
                    values @ ..,
                ],
            ) => print_formatted(text, values)?.map(GoValue::string),
            _ => None,
        };
        result.ok_or_else(|| self.invalid_arguments(&values))
    }

    fn invalid_arguments(self, values: &[GoValue<'_>]) -> TemplateError {
        let mut described = Vec::new();
        for value in values {
            described.push(match value {
                GoValue::Absent(path) => return TemplateError::Missing(path.clone()),
                GoValue::Bool(value) => value.to_string(),
                GoValue::Int(number) => number.to_string(),
                GoValue::String { text, .. } => {
                    format!("{:?}", text.chars().take(64).collect::<String>())
                }
                GoValue::Composite(kind, _) if kind.pointee().is_some() => {
                    "an optional field".to_owned()
                }
                GoValue::Composite(..) => "an object or list".to_owned(),
            });
        }
        TemplateError::InvalidArguments(format!(
            "`{}` cannot be applied to {}",
            self.name,
            described.join(" and ")
        ))
    }
}

fn equals_any(first: &GoValue<'_>, others: &[GoValue<'_>]) -> Option<bool> {
    for other in others {
        let is_equal = match (first, other) {
            (GoValue::Composite(..), _) | (_, GoValue::Composite(..)) => return None,
            (GoValue::Absent(_), GoValue::Absent(_)) => true,
            (GoValue::Absent(_), _) | (_, GoValue::Absent(_)) => false,
            (GoValue::Bool(a), GoValue::Bool(b)) => a == b,
            _ => compare(first, other)?.is_eq(),
        };
        if is_equal {
            return Some(true);
        }
    }
    Some(false)
}

fn compare(a: &GoValue<'_>, b: &GoValue<'_>) -> Option<Ordering> {
    match (a, b) {
        (GoValue::Int(a), GoValue::Int(b)) => Some(a.cmp(b)),
        (GoValue::String { text: a, .. }, GoValue::String { text: b, .. }) => Some(a.cmp(b)),
        _ => None,
    }
}

/// Unlike field access, indexing with a missing key returns an empty string.
fn index<'a>(
    collection: &GoValue<'a>,
    key: &GoValue<'_>,
) -> Result<Option<GoValue<'a>>, TemplateError> {
    let GoValue::Composite(kind, json) = *collection else {
        return Ok(None);
    };
    let found = match (kind, key) {
        (
            GoType::MAP,
            GoValue::String {
                text,
                is_named: false,
            },
        ) => json.get(&**text).unwrap_or(&Value::Null),
        (_, GoValue::Int(at)) if kind != GoType::MAP => {
            let found = usize::try_from(*at).ok().and_then(|at| json.get(at));
            found.ok_or_else(|| TemplateError::Missing(format!("element at index {at}")))?
        }
        _ => return Ok(None),
    };
    Ok(kind.element().map(|element| GoValue::new(element, found)))
}

fn slice<'a>(value: &GoValue<'a>, bounds: &[GoValue<'_>]) -> Option<GoValue<'a>> {
    let GoValue::String { text, is_named } = value else {
        return None;
    };
    let bound = |at: usize, default: usize| match bounds.get(at) {
        None => Some(default),
        Some(GoValue::Int(bound)) => usize::try_from(*bound).ok(),
        Some(_) => None,
    };
    Some(GoValue::String {
        text: text
            .get(bound(0, 0)?..bound(1, text.len())?)?
            .to_owned()
            .into(),
        is_named: *is_named,
    })
}

/// Go puts a space between two values if neither is a string.
fn print(values: &[GoValue<'_>]) -> Result<String, TemplateError> {
    let (mut text, mut follows_string) = (String::new(), true);
    for value in values {
        let is_string = matches!(value, GoValue::String { .. });
        if !is_string && !follows_string {
            text.push(' ');
        }
        append(&mut text, &value.to_text()?)?;
        follows_string = is_string;
    }
    Ok(text)
}

/// Returns `None` if the values do not match the format. In that case, Go would print an error marker such as
/// `%!d(string=web)`.
fn print_formatted(format: &str, values: &[GoValue<'_>]) -> Result<Option<String>, TemplateError> {
    let (mut text, mut values) = (String::new(), values.iter());
    let mut rest = format.chars();
    while let Some(character) = rest.next() {
        if character != '%' {
            text.push(character);
            continue;
        }
        match rest.next() {
            Some('%') => text.push('%'),
            Some(verb @ ('s' | 'd' | 't' | 'v')) => match (verb, values.next()) {
                ('v', Some(value))
                | ('s', Some(value @ GoValue::String { .. }))
                | ('d', Some(value @ GoValue::Int(_)))
                | ('t', Some(value @ GoValue::Bool(_))) => append(&mut text, &value.to_text()?)?,
                _ => return Ok(None),
            },
            verb => {
                let verb: String = verb.into_iter().collect();
                return Err(TemplateError::Unsupported(format!("%{verb}")));
            }
        }
    }
    Ok(values.next().is_none().then_some(text))
}
