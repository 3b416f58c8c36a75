//! Splits a template into text and the tokens of its actions.

use super::TemplateError;
use super::value::GoValue;

/// Go trims only these, not all Unicode white space.
const SPACE: [char; 4] = [' ', '\t', '\r', '\n'];

#[derive(Debug, Clone, PartialEq)]
pub enum Token {
    /// A chain of fields. It is empty for `.` alone.
    Fields(Vec<String>),
    Literal(GoValue<'static>),
    Word(String),
    Open,
    /// A closing parenthesis, with the fields that follow it.
    Close(Vec<String>),
    Pipe,
}

/// Literal text, or an action between `{{` and `}}`.
pub enum Piece {
    Text(String),
    Action(Vec<Token>),
}

pub fn split(mut source: &str) -> Result<Vec<Piece>, TemplateError> {
    let mut pieces = Vec::new();
    while let Some((mut text, mut rest)) = source.split_once("{{") {
        if let Some(after) = rest
            .strip_prefix('-')
            .and_then(|rest| rest.strip_prefix(SPACE))
        {
            (text, rest) = (text.trim_end_matches(SPACE), after);
        }
        pieces.push(Piece::Text(text.to_owned()));
        source = match rest.strip_prefix("/*") {
            Some(comment) => {
                let after = comment
                    .split_once("*/")
                    .and_then(|(_, after)| after_action(after));
                after.ok_or(TemplateError::Unclosed)?
            }
            None => {
                let (tokens, after) = read_action(rest)?;
                pieces.push(Piece::Action(tokens));
                after
            }
        };
    }
    pieces.push(Piece::Text(source.to_owned()));
    Ok(pieces)
}

/// If `source` begins with `}}` or ` -}}`, returns the text that follows.
fn after_action(source: &str) -> Option<&str> {
    let trimming = source
        .strip_prefix(SPACE)
        .and_then(|rest| rest.strip_prefix("-}}"));
    let trimmed = trimming.map(|after| after.trim_start_matches(SPACE));
    trimmed.or_else(|| source.strip_prefix("}}"))
}

fn read_action(mut rest: &str) -> Result<(Vec<Token>, &str), TemplateError> {
    let mut tokens = Vec::new();
    loop {
        if let Some(after) = after_action(rest) {
            return Ok((tokens, after));
        }
        if let Some(after) = rest.strip_prefix(SPACE) {
            rest = after;
            continue;
        }
        let (token, after) = read_token(rest)?;
        let is_operand = match &token {
            Token::Open | Token::Pipe => false,
            Token::Word(word) => word != "if" && word != "with",
            _ => true,
        };
        let next = after.chars().next().ok_or(TemplateError::Unclosed)?;
        if is_operand && !SPACE.contains(&next) && !matches!(next, ')' | '|' | '}') {
            return Err(TemplateError::Unexpected(next.to_string()));
        }
        tokens.push(token);
        rest = after;
    }
}

fn read_token(source: &str) -> Result<(Token, &str), TemplateError> {
    let mut characters = source.chars();
    let first = characters.next().ok_or(TemplateError::Unclosed)?;
    let rest = characters.as_str();
    Ok(match first {
        '(' => (Token::Open, rest),
        '|' => (Token::Pipe, rest),
        ')' => {
            let (word, after) = split_word(rest);
            (Token::Close(parse_fields(word)?), after)
        }
        '"' | '`' => {
            let (text, after) = read_string(first, rest)?;
            (Token::Literal(GoValue::string(text)), after)
        }
        '}' => return Err(TemplateError::Unclosed),
        _ => match split_word(source) {
            ("", _) => return Err(TemplateError::Unsupported(first.to_string())),
            (word, after) => (parse_word(word)?, after),
        },
    })
}

fn split_word(source: &str) -> (&str, &str) {
    let is_outside = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '-' | '.');
    source.split_at(source.find(is_outside).unwrap_or(source.len()))
}

fn parse_word(word: &str) -> Result<Token, TemplateError> {
    Ok(match (word, word.parse::<i64>()) {
        (".", _) => Token::Fields(Vec::new()),
        _ if word.starts_with('.') => Token::Fields(parse_fields(word)?),
        ("true" | "false", _) => Token::Literal(GoValue::Bool(word == "true")),
        // Accept only canonical decimal numbers, since Go interprets other forms differently (010 is octal for eight).
        (_, Ok(number)) if number.to_string() == word => Token::Literal(GoValue::Int(number)),
        _ => Token::Word(word.to_owned()),
    })
}

/// Parses a possibly empty chain such as `.PodMeta.Name`.
fn parse_fields(word: &str) -> Result<Vec<String>, TemplateError> {
    let is_name = |name: &String| {
        name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') && !name.contains('-')
    };
    let mut names = word.split('.').map(str::to_owned);
    let starts_with_dot = names.next().is_some_and(|before| before.is_empty());
    let names: Vec<String> = names.collect();
    match starts_with_dot && names.iter().all(is_name) {
        true => Ok(names),
        false => Err(TemplateError::InvalidField(word.to_owned())),
    }
}

fn read_string(quote: char, source: &str) -> Result<(String, &str), TemplateError> {
    let (mut text, mut rest) = (String::new(), source.chars());
    loop {
        match (quote, rest.next().ok_or(TemplateError::Unclosed)?) {
            (_, end) if end == quote => return Ok((text, rest.as_str())),
            ('"', '\n') => return Err(TemplateError::Unclosed),
            ('"', '\\') => match rest.next() {
                Some(character @ ('"' | '\\')) => text.push(character),
                _ => return Err(TemplateError::Unsupported("\\".to_owned())),
            },
            ('`', '\r') => {}
            (_, character) => text.push(character),
        }
    }
}
