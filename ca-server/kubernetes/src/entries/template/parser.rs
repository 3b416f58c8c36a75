//! The template parser.

use std::iter::Peekable;
use std::str::Chars;

use serde_json::Value;

use super::{DEPTH_MAX, Expression, TemplateError, TemplateFunction, TemplatePart};

#[derive(Debug, Clone, PartialEq)]
enum Token {
    Field(Vec<String>),
    Literal(Value),
    Word(String),
    Open,
    Close,
    /// A field access on the preceding parenthesized expression.
    FieldOf(Vec<String>),
    Pipe,
}

/// Literal text, or an action between `{{` and `}}`.
enum SourcePiece {
    Text(String),
    Action(Vec<Token>),
}

pub(super) fn parse(source: &str) -> Result<Vec<TemplatePart>, TemplateError> {
    let mut pieces = split(source)?.into_iter();
    let (parts, end) = parse_parts(&mut pieces, 0)?;
    match end {
        None => Ok(parts),
        Some(tokens) => Err(unexpected(tokens.first())),
    }
}

fn split(mut source: &str) -> Result<Vec<SourcePiece>, TemplateError> {
    let mut pieces = Vec::new();
    let mut trims = false;
    while let Some((text, rest)) = source.split_once("{{") {
        let (inner, after) = split_action(rest)?;
        let text = if trims { text.trim_start() } else { text };
        let inner_left = inner.strip_prefix("- ");
        let text = inner_left.map_or(text, |_| text.trim_end());
        pieces.push(SourcePiece::Text(text.to_owned()));
        let inner = inner_left.unwrap_or(inner);
        let without = inner.strip_suffix(" -");
        trims = without.is_some();
        let inner = without.unwrap_or(inner).trim();
        if !(inner.starts_with("/*") && inner.ends_with("*/")) {
            pieces.push(SourcePiece::Action(tokenize(inner)?));
        }
        source = after;
    }
    let text = if trims { source.trim_start() } else { source };
    pieces.push(SourcePiece::Text(text.to_owned()));
    Ok(pieces)
}

/// Splits at the first `}}` outside a string literal.
fn split_action(source: &str) -> Result<(&str, &str), TemplateError> {
    let mut quote = None;
    let mut escaped = false;
    for (at, character) in source.char_indices() {
        match quote {
            Some(_) if escaped => escaped = false,
            Some('"') if character == '\\' => escaped = true,
            Some(open) if character == open => quote = None,
            Some(_) => {}
            None if matches!(character, '"' | '`') => quote = Some(character),
            None => {
                let (inner, rest) = source.split_at(at);
                if let Some(after) = rest.strip_prefix("}}") {
                    return Ok((inner, after));
                }
            }
        }
    }
    Err(TemplateError::Unclosed)
}

fn tokenize(source: &str) -> Result<Vec<Token>, TemplateError> {
    let mut tokens = Vec::new();
    let mut rest = source.chars().peekable();
    let mut before = ' ';
    while let Some(first) = rest.next() {
        let is_after_parentheses = std::mem::replace(&mut before, first) == ')';
        let token = match first {
            ' ' | '\t' | '\n' | '\r' => continue,
            '(' => Token::Open,
            ')' => Token::Close,
            '|' => Token::Pipe,
            '"' | '`' => Token::Literal(Value::String(read_text(first, &mut rest)?)),
            '.' => {
                let path = read_word(None, &mut rest);
                let path = path.split('.').filter(|name| !name.is_empty());
                let path = path.map(str::to_owned).collect();
                match is_after_parentheses {
                    true => Token::FieldOf(path),
                    false => Token::Field(path),
                }
            }
            first if is_of_word(first) => {
                let word = read_word(Some(first), &mut rest);
                match (word.as_str(), word.parse::<i64>()) {
                    ("true", _) => Token::Literal(Value::Bool(true)),
                    ("false", _) => Token::Literal(Value::Bool(false)),
                    (_, Ok(number)) => Token::Literal(number.into()),
                    _ => Token::Word(word),
                }
            }
            other => return Err(TemplateError::Unsupported(other.to_string())),
        };
        tokens.push(token);
    }
    Ok(tokens)
}

fn is_of_word(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '_' | '-')
}

fn read_word(first: Option<char>, rest: &mut Peekable<Chars<'_>>) -> String {
    let mut word: String = first.into_iter().collect();
    while let Some(next) = rest.next_if(|next| is_of_word(*next) || *next == '.') {
        word.push(next);
    }
    word
}

fn read_text(quote: char, rest: &mut Peekable<Chars<'_>>) -> Result<String, TemplateError> {
    let mut text = String::new();
    loop {
        match rest.next().ok_or(TemplateError::Unclosed)? {
            end if end == quote => return Ok(text),
            '\\' if quote == '"' => match rest.next() {
                Some(character @ ('"' | '\\')) => text.push(character),
                _ => return Err(TemplateError::Unsupported("\\".to_owned())),
            },
            character => text.push(character),
        }
    }
}

/// Parses up to an `end` or `else` action, and also returns that action's tokens.
fn parse_parts(
    pieces: &mut impl Iterator<Item = SourcePiece>,
    depth: usize,
) -> Result<(Vec<TemplatePart>, Option<Vec<Token>>), TemplateError> {
    if depth > DEPTH_MAX {
        return Err(TemplateError::TooDeep);
    }
    let mut parts = Vec::new();
    while let Some(piece) = pieces.next() {
        let tokens = match piece {
            SourcePiece::Text(text) => {
                parts.push(TemplatePart::Text(text));
                continue;
            }
            SourcePiece::Action(tokens) => tokens,
        };
        match tokens.first() {
            Some(Token::Word(word)) if word == "end" || word == "else" => {
                return Ok((parts, Some(tokens)));
            }
            Some(Token::Word(word)) if word == "if" => {
                parts.push(parse_if(tokens, pieces, depth)?);
            }
            _ => parts.push(TemplatePart::Output(parse_pipeline(&tokens)?)),
        }
    }
    Ok((parts, None))
}

fn parse_if(
    mut tokens: Vec<Token>,
    pieces: &mut impl Iterator<Item = SourcePiece>,
    depth: usize,
) -> Result<TemplatePart, TemplateError> {
    let mut branches = Vec::new();
    loop {
        // `if CONDITION`, or `else if CONDITION`.
        let condition = tokens
            .iter()
            .skip_while(|token| is_word(token, &["if", "else"]));
        let condition: Vec<Token> = condition.cloned().collect();
        let condition = parse_pipeline(&condition)?;
        let (parts, end) = parse_parts(pieces, depth.saturating_add(1))?;
        branches.push((condition, parts));
        let end = end.ok_or(TemplateError::MissingEnd)?;
        match end.as_slice() {
            [end] if is_word(end, &["end"]) => return Ok(TemplatePart::If(branches, Vec::new())),
            [otherwise] if is_word(otherwise, &["else"]) => {
                let (parts, end) = parse_parts(pieces, depth.saturating_add(1))?;
                let end = end.ok_or(TemplateError::MissingEnd)?;
                return match end.as_slice() {
                    [end] if is_word(end, &["end"]) => Ok(TemplatePart::If(branches, parts)),
                    other => Err(unexpected(other.first())),
                };
            }
            [otherwise, next, ..] if is_word(otherwise, &["else"]) && is_word(next, &["if"]) => {
                tokens = end;
            }
            other => return Err(unexpected(other.first())),
        }
    }
}

fn is_word(token: &Token, words: &[&str]) -> bool {
    matches!(token, Token::Word(word) if words.contains(&word.as_str()))
}

fn unexpected(token: Option<&Token>) -> TemplateError {
    TemplateError::Unexpected(match token {
        None => "}}".to_owned(),
        Some(Token::Word(word)) => word.clone(),
        Some(Token::Field(path) | Token::FieldOf(path)) => format!(".{}", path.join(".")),
        Some(Token::Literal(value)) => value.to_string(),
        Some(Token::Open) => "(".to_owned(),
        Some(Token::Close) => ")".to_owned(),
        Some(Token::Pipe) => "|".to_owned(),
    })
}

fn parse_pipeline(tokens: &[Token]) -> Result<Expression, TemplateError> {
    let mut rest = tokens;
    let expression = parse_calls(&mut rest, 0)?;
    match rest.first() {
        None => Ok(expression),
        other => Err(unexpected(other)),
    }
}

/// Parses a pipeline. Each call receives the previous result as its last argument.
fn parse_calls(rest: &mut &[Token], mut depth: usize) -> Result<Expression, TemplateError> {
    let mut result = None;
    loop {
        if depth > DEPTH_MAX {
            return Err(TemplateError::TooDeep);
        }
        let function = match rest.split_first() {
            Some((Token::Word(word), after)) => {
                *rest = after;
                Some(parse_function(word)?)
            }
            _ => None,
        };
        let mut arguments = Vec::new();
        loop {
            let argument = match rest.split_first() {
                Some((Token::Field(path), after)) => (Expression::Field(path.clone()), after),
                Some((Token::Literal(value), after)) => (Expression::Literal(value.clone()), after),
                Some((Token::Open, after)) => {
                    let mut inner = after;
                    let expression = parse_calls(&mut inner, depth.saturating_add(1))?;
                    match inner.split_first() {
                        Some((Token::Close, after)) => with_fields(expression, after),
                        other => return Err(unexpected(other.map(|(token, _)| token))),
                    }
                }
                _ => break,
            };
            arguments.push(argument.0);
            *rest = argument.1;
        }
        arguments.extend(result.take());
        let call = match (function, arguments.as_slice()) {
            (Some(function), _) => Expression::Call(function, arguments),
            (None, [one]) => one.clone(),
            (None, _) => return Err(unexpected(rest.first())),
        };
        match rest.split_first() {
            Some((Token::Pipe, after)) => {
                *rest = after;
                result = Some(call);
                // Each stage nests the previous ones, and evaluation is recursive.
                depth = depth.saturating_add(1);
            }
            _ => return Ok(call),
        }
    }
}

/// Applies any field access that follows a parenthesized expression.
fn with_fields(object: Expression, rest: &[Token]) -> (Expression, &[Token]) {
    match rest.split_first() {
        Some((Token::FieldOf(path), after)) => {
            (Expression::FieldOf(Box::new(object), path.clone()), after)
        }
        _ => (object, rest),
    }
}

fn parse_function(word: &str) -> Result<TemplateFunction, TemplateError> {
    Ok(match word {
        "index" => TemplateFunction::Index,
        "eq" => TemplateFunction::Eq,
        "ne" => TemplateFunction::Ne,
        "and" => TemplateFunction::And,
        "or" => TemplateFunction::Or,
        "not" => TemplateFunction::Not,
        "printf" => TemplateFunction::Printf,
        other => return Err(TemplateError::Unsupported(other.to_owned())),
    })
}
