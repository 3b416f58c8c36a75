//! The subset of Go's `text/template` that custom resources may use.
//!
//! A template either renders exactly as in SPIRE's controller manager, or fails with a reason. It also fails where Go
//! would print a placeholder such as `<no value>`, because all pods without that value would share one identity.
//! Loops, variables and nested templates are unsupported, so rendering time is linear in the template's length.

mod functions;
mod go_types;
mod lexer;
mod parser;
#[cfg(test)]
mod tests;
mod value;

use serde_json::Value;
use thiserror::Error;

use self::functions::Function;
use self::go_types::GoType;
use self::value::GoValue;

/// Maximum length of a template in bytes.
const LENGTH_MAX: usize = 4 * 1024;
/// Maximum length in bytes of the output, and of any string that a template builds.
pub const OUTPUT_MAX: usize = 16 * 1024;
/// Maximum nesting depth of parentheses, pipelines and conditionals.
const DEPTH_MAX: usize = 16;

/// An error parsing or rendering a template.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TemplateError {
    #[error("the template has more than {LENGTH_MAX} bytes, or its output more than {OUTPUT_MAX}")]
    TooLong,
    #[error("the template has `{{{{` without `}}}}`, or a string or comment that is not closed")]
    Unclosed,
    #[error("the template has `if` or `with` without its `end`")]
    MissingEnd,
    #[error("the template nests more than {DEPTH_MAX} levels deep")]
    TooDeep,
    #[error("the template has `{0}` in the wrong place")]
    Unexpected(String),
    #[error("`{0}` is not a valid field; for a key with punctuation, write `index MAP \"KEY\"`")]
    InvalidField(String),
    #[error(
        "the template uses `{0}`, which is not supported: use fields, `if`, `with`, `index`, `len`, `slice`, `print`, `printf`, \
         comparisons, `and`, `or` and `not`"
    )]
    Unsupported(String),
    #[error("{owner} has no field {name}{}", closest.map(|one| format!("; did you mean {one}?")).unwrap_or_default())]
    UnknownField {
        owner: &'static str,
        name: String,
        closest: Option<&'static str>,
    },
    /// A label, element or optional field is missing from the object.
    #[error("there is no {0}")]
    Missing(String),
    #[error("{0}")]
    InvalidArguments(String),
}

/// A parsed template whose fields all exist.
#[derive(Debug, Clone, PartialEq)]
pub struct Template(Vec<Part>);

#[derive(Debug, Clone, PartialEq)]
enum Part {
    Text(String),
    Output(Expression),
    /// `if` or `with`, and its `else` branches.
    Conditional {
        sets_dot: bool,
        branches: Vec<(Expression, Vec<Part>)>,
        otherwise: Vec<Part>,
    },
}

#[derive(Debug, Clone, PartialEq)]
enum Expression {
    Dot,
    /// `.PodMeta.Name`, or `(index .PodMeta.OwnerReferences 0).Name`
    Fields(Box<Expression>, Vec<String>),
    Literal(GoValue<'static>),
    Call {
        function: Function,
        arguments: Vec<Expression>,
        /// The previous stage of a pipeline. It is evaluated first, and its result is passed as the last argument.
        piped: Option<Box<Expression>>,
    },
}

impl Template {
    /// Parses a template and validates its field references, including those in branches that are not currently taken
    /// for any pod.
    ///
    /// # Errors
    /// See [`TemplateError`].
    pub fn parse(source: &str) -> Result<Self, TemplateError> {
        if source.len() > LENGTH_MAX {
            return Err(TemplateError::TooLong);
        }
        let parts = parser::parse(source)?;
        check_parts(&parts, GoType::ROOT)?;
        Ok(Self(parts))
    }

    /// Renders the template. The top-level keys of `context` are Go field names, and their values are Kubernetes JSON.
    ///
    /// # Errors
    /// If a value is missing, or is not a valid argument for a function.
    pub fn render(&self, context: &Value) -> Result<String, TemplateError> {
        let mut text = String::new();
        render(&self.0, &GoValue::new(GoType::ROOT, context), &mut text)?;
        Ok(text)
    }
}

fn check_parts(parts: &[Part], dot: GoType) -> Result<(), TemplateError> {
    for part in parts {
        match part {
            Part::Text(_) => {}
            Part::Output(expression) => drop(check(expression, dot)?),
            Part::Conditional {
                sets_dot,
                branches,
                otherwise,
            } => {
                for (condition, parts) in branches {
                    let value = check(condition, dot)?;
                    check_parts(parts, if *sets_dot { value } else { dot })?;
                }
                check_parts(otherwise, dot)?;
            }
        }
    }
    Ok(())
}

/// Infers the type of an expression, to the extent needed to resolve field references.
fn check(expression: &Expression, dot: GoType) -> Result<GoType, TemplateError> {
    match expression {
        Expression::Dot => Ok(dot),
        Expression::Literal(_) => Ok(GoType::COMPUTED),
        Expression::Fields(object, names) => names
            .iter()
            .try_fold(check(object, dot)?, |owner, name| Ok(owner.field(name)?.1)),
        Expression::Call {
            function,
            arguments,
            piped,
        } => {
            let arguments = arguments.iter().chain(piped.as_deref());
            let types: Result<Vec<_>, _> = arguments.map(|one| check(one, dot)).collect();
            function.result_type(&types?)
        }
    }
}

fn render<'a>(
    parts: &'a [Part],
    dot: &GoValue<'a>,
    text: &mut String,
) -> Result<(), TemplateError> {
    for part in parts {
        match part {
            Part::Text(part) => append(text, part)?,
            Part::Output(expression) => {
                append(text, &evaluate(expression, dot)?.dereference()?.to_text()?)?
            }
            Part::Conditional {
                sets_dot,
                branches,
                otherwise,
            } => {
                let (mut chosen, mut inner) = (otherwise, None);
                for (condition, parts) in branches {
                    let value = evaluate(condition, dot)?;
                    if value.is_true() {
                        (chosen, inner) = (parts, sets_dot.then_some(value));
                        break;
                    }
                }
                render(chosen, inner.as_ref().unwrap_or(dot), text)?;
            }
        }
    }
    Ok(())
}

fn append(text: &mut String, more: &str) -> Result<(), TemplateError> {
    if text.len() + more.len() > OUTPUT_MAX {
        return Err(TemplateError::TooLong);
    }
    text.push_str(more);
    Ok(())
}

fn evaluate<'a>(
    expression: &'a Expression,
    dot: &GoValue<'a>,
) -> Result<GoValue<'a>, TemplateError> {
    match expression {
        Expression::Dot => Ok(dot.clone()),
        Expression::Literal(value) => Ok(value.clone()),
        Expression::Fields(object, names) => {
            let mut value = evaluate(object, dot)?;
            for (index, name) in names.iter().enumerate() {
                value = value.field(name, names.get(..=index).unwrap_or_default())?;
            }
            Ok(value)
        }
        Expression::Call {
            function,
            arguments,
            piped,
        } => {
            let piped = piped.as_deref().map(|one| evaluate(one, dot)).transpose()?;
            let arguments = arguments.iter().map(|one| evaluate(one, dot));
            function.call(arguments.chain(piped.map(Ok)))
        }
    }
}
