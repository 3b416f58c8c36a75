//! The subset of Go's `text/template` that custom resources may use.
//!
//! A template that SPIRE's controller manager accepts either renders identically or is rejected with a reason. Loops,
//! variables, nested templates and string functions are unsupported, so rendering time is linear in the template's
//! length.

mod parser;
#[cfg(test)]
mod tests;

use serde_json::Value;
use thiserror::Error;

/// Maximum length of a template in bytes.
const LENGTH_MAX: usize = 4 * 1024;
/// Maximum nesting depth of parentheses, pipelines and conditionals.
const DEPTH_MAX: usize = 16;
/// Fields that are maps in Go. Their keys are case-sensitive, and a missing key is an error.
const GO_MAP_FIELDS: [&str; 3] = ["labels", "annotations", "nodeSelector"];

/// An error parsing or rendering a template.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TemplateError {
    #[error("the template has more than {LENGTH_MAX} bytes")]
    TooLong,
    #[error("the template has `{{{{` without `}}}}`, or a text without its closing quote")]
    Unclosed,
    #[error("the template has `if` without its `end`")]
    MissingEnd,
    #[error("the template nests more than {DEPTH_MAX} levels deep")]
    TooDeep,
    #[error("the template has `{0}` in the wrong place")]
    Unexpected(String),
    #[error(
        "the template uses `{0}`, which is not supported: use fields, `index`, `if`, `eq`, `ne`, `and`, `or`, `not` and `printf`"
    )]
    Unsupported(String),
    #[error("there is no {0}")]
    Missing(String),
}

/// A parsed template.
#[derive(Debug, Clone, PartialEq)]
pub struct Template(Vec<TemplatePart>);

#[derive(Debug, Clone, PartialEq)]
enum TemplatePart {
    Text(String),
    Output(Expression),
    If(Vec<(Expression, Vec<TemplatePart>)>, Vec<TemplatePart>),
}

#[derive(Debug, Clone, PartialEq)]
enum Expression {
    /// `.PodMeta.Name`
    Field(Vec<String>),
    /// `(index .PodMeta.OwnerReferences 0).Name`
    FieldOf(Box<Expression>, Vec<String>),
    Literal(Value),
    Call(TemplateFunction, Vec<Expression>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TemplateFunction {
    Index,
    Eq,
    Ne,
    And,
    Or,
    Not,
    Printf,
}

impl Template {
    /// Parses a template.
    ///
    /// # Errors
    /// See [`TemplateError`].
    pub fn parse(source: &str) -> Result<Self, TemplateError> {
        if source.len() > LENGTH_MAX {
            return Err(TemplateError::TooLong);
        }
        parser::parse(source).map(Self)
    }

    /// Renders the template with the given data.
    ///
    /// # Errors
    /// [`TemplateError::Missing`] if a referenced value does not exist.
    pub fn render(&self, context: &Value) -> Result<String, TemplateError> {
        let mut text = String::new();
        render(&self.0, context, &mut text)?;
        Ok(text)
    }
}

fn render(parts: &[TemplatePart], context: &Value, text: &mut String) -> Result<(), TemplateError> {
    for part in parts {
        match part {
            TemplatePart::Text(part) => text.push_str(part),
            TemplatePart::Output(expression) => {
                text.push_str(&as_text(&evaluate(expression, context)?))
            }
            TemplatePart::If(branches, otherwise) => {
                let mut chosen = otherwise;
                for (condition, parts) in branches {
                    if is_true(&evaluate(condition, context)?) {
                        chosen = parts;
                        break;
                    }
                }
                render(chosen, context, text)?;
            }
        }
    }
    Ok(())
}

fn evaluate(expression: &Expression, context: &Value) -> Result<Value, TemplateError> {
    let (function, arguments) = match expression {
        Expression::Literal(value) => return Ok(value.clone()),
        Expression::Field(path) => return find(context, path, true),
        Expression::FieldOf(object, path) => return find(&evaluate(object, context)?, path, false),
        Expression::Call(function, arguments) => (function, arguments),
    };
    let values = arguments.iter().map(|argument| evaluate(argument, context));
    let values: Vec<Value> = values.collect::<Result<_, _>>()?;
    let few = || TemplateError::Missing(format!("argument for {function:?}").to_lowercase());
    let first = values.first().ok_or_else(few)?;
    let rest = values.get(1..).unwrap_or_default();
    Ok(match function {
        TemplateFunction::Index => {
            let mut found = first.clone();
            for key in rest {
                let at = key.as_u64().and_then(|at| usize::try_from(at).ok());
                let next = key.as_str().and_then(|key| found.get(key));
                let next = next.or_else(|| at.and_then(|at| found.get(at)));
                found = next.cloned().unwrap_or_default();
            }
            found
        }
        TemplateFunction::Eq => Value::Bool(rest.contains(first)),
        TemplateFunction::Ne => Value::Bool(!rest.contains(first)),
        TemplateFunction::And => values
            .iter()
            .find(|one| !is_true(one))
            .or(values.last())
            .cloned()
            .unwrap_or_default(),
        TemplateFunction::Or => values
            .iter()
            .find(|one| is_true(one))
            .or(values.last())
            .cloned()
            .unwrap_or_default(),
        TemplateFunction::Not => Value::Bool(!is_true(first)),
        TemplateFunction::Printf => Value::String(print_formatted(&as_text(first), rest)?),
    })
}

/// Resolves a field path. Struct fields match case-insensitively and may be absent, because Go capitalizes their names
/// and JSON omits empty ones.
fn find(data: &Value, path: &[String], is_root: bool) -> Result<Value, TemplateError> {
    let mut found = data;
    let mut is_map = false;
    for (depth, name) in path.iter().enumerate() {
        let fields = found.as_object();
        let exact = fields.and_then(|fields| fields.get_key_value(name.as_str()));
        let other = || {
            let mut fields = fields.into_iter().flatten();
            fields.find(|(key, _)| key.eq_ignore_ascii_case(name))
        };
        let next = if is_map { exact } else { exact.or_else(other) };
        let Some((key, value)) = next else {
            let is_known = (depth > 0 || !is_root) && !is_map;
            return match is_known {
                true => Ok(Value::Null),
                false => Err(TemplateError::Missing(format!(".{}", path.join(".")))),
            };
        };
        is_map = GO_MAP_FIELDS.contains(&key.as_str());
        found = value;
    }
    Ok(found.clone())
}

fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

fn as_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn print_formatted(format: &str, values: &[Value]) -> Result<String, TemplateError> {
    let (mut text, mut values) = (String::new(), values.iter());
    let mut rest = format.chars();
    while let Some(character) = rest.next() {
        if character != '%' {
            text.push(character);
            continue;
        }
        match rest.next() {
            Some('%') => text.push('%'),
            Some('s' | 'v' | 'd') => {
                let missing = || TemplateError::Missing("value for printf".to_owned());
                text.push_str(&as_text(values.next().ok_or_else(missing)?));
            }
            other => {
                let verb: String = other.into_iter().collect();
                return Err(TemplateError::Unsupported(format!("%{verb}")));
            }
        }
    }
    Ok(text)
}
