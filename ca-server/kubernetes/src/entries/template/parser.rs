//! Builds the syntax tree of a template from its tokens.

use super::functions::Function;
use super::lexer::{self, Piece, Token};
use super::{DEPTH_MAX, Expression, Part, TemplateError};

pub(super) fn parse(source: &str) -> Result<Vec<Part>, TemplateError> {
    match parse_parts(&mut lexer::split(source)?.into_iter(), 0)? {
        (parts, None) => Ok(parts),
        (_, Some(tokens)) => Err(unexpected(tokens.first())),
    }
}

/// Parses up to an `end` or `else` action, and also returns that action's tokens.
fn parse_parts(
    pieces: &mut impl Iterator<Item = Piece>,
    depth: usize,
) -> Result<(Vec<Part>, Option<Vec<Token>>), TemplateError> {
    if depth > DEPTH_MAX {
        return Err(TemplateError::TooDeep);
    }
    let mut parts = Vec::new();
    while let Some(piece) = pieces.next() {
        parts.push(match piece {
            Piece::Text(text) => Part::Text(text),
            Piece::Action(tokens) => match tokens.as_slice() {
                [Token::Word(word), ..] if word == "end" || word == "else" => {
                    return Ok((parts, Some(tokens)));
                }
                [Token::Word(word), condition @ ..] if word == "if" || word == "with" => {
                    parse_conditional(word, condition, pieces, depth + 1)?
                }
                _ => Part::Output(parse_pipeline(&tokens)?),
            },
        });
    }
    Ok((parts, None))
}

/// `keyword` is `if` or `with`. A chained `else` must use the same keyword.
fn parse_conditional(
    keyword: &str,
    condition: &[Token],
    pieces: &mut impl Iterator<Item = Piece>,
    depth: usize,
) -> Result<Part, TemplateError> {
    let (mut branches, mut otherwise) = (Vec::new(), Vec::new());
    let mut condition = Some(parse_pipeline(condition)?);
    loop {
        let (parts, end) = parse_parts(pieces, depth)?;
        let may_continue = condition.is_some();
        match condition.take() {
            Some(condition) => branches.push((condition, parts)),
            None => otherwise = parts,
        }
        match end.ok_or(TemplateError::MissingEnd)?.as_slice() {
            [Token::Word(word)] if word == "end" => {
                return Ok(Part::Conditional {
                    sets_dot: keyword == "with",
                    branches,
                    otherwise,
                });
            }
            [Token::Word(_)] if may_continue => {}
            [Token::Word(word), Token::Word(next), rest @ ..]
                if may_continue && word == "else" && next == keyword =>
            {
                condition = Some(parse_pipeline(rest)?);
            }
            other => return Err(unexpected(other.get(1).or(other.first()))),
        }
    }
}

fn unexpected(token: Option<&Token>) -> TemplateError {
    TemplateError::Unexpected(match token {
        None => "}}".to_owned(),
        Some(Token::Word(word)) => word.clone(),
        Some(Token::Fields(names)) => format!(".{}", names.join(".")),
        Some(Token::Literal(value)) => value.to_text().unwrap_or_default().into_owned(),
        Some(Token::Open) => "(".to_owned(),
        Some(Token::Close(_)) => ")".to_owned(),
        Some(Token::Pipe) => "|".to_owned(),
    })
}

fn parse_pipeline(mut tokens: &[Token]) -> Result<Expression, TemplateError> {
    let expression = parse_stages(&mut tokens, 0)?;
    match tokens.first() {
        None => Ok(expression),
        other => Err(unexpected(other)),
    }
}

fn parse_stages(rest: &mut &[Token], mut depth: usize) -> Result<Expression, TemplateError> {
    let mut piped = None;
    loop {
        if depth > DEPTH_MAX {
            return Err(TemplateError::TooDeep);
        }
        let tokens = *rest;
        let stage = match tokens {
            [Token::Word(word), after @ ..] => {
                *rest = after;
                let function = Function::parse(word)?;
                let arguments = std::iter::from_fn(|| parse_operand(rest, depth).transpose());
                Expression::Call {
                    function,
                    arguments: arguments.collect::<Result<_, _>>()?,
                    piped: piped.take(),
                }
            }
            _ => {
                let operand = parse_operand(rest, depth)?.filter(|_| piped.is_none());
                operand.ok_or_else(|| unexpected(tokens.first()))?
            }
        };
        let [Token::Pipe, after @ ..] = *rest else {
            return Ok(stage);
        };
        *rest = after;
        piped = Some(Box::new(stage));
        // Each stage counts towards the depth, because it wraps the previous stages and evaluation is recursive.
        depth += 1;
    }
}

/// Returns `None` if the next token does not begin an operand.
fn parse_operand(rest: &mut &[Token], depth: usize) -> Result<Option<Expression>, TemplateError> {
    let (object, names, after) = match *rest {
        [Token::Literal(value), after @ ..] => (Expression::Literal(value.clone()), &[][..], after),
        [Token::Fields(names), after @ ..] => (Expression::Dot, names.as_slice(), after),
        [Token::Open, after @ ..] => {
            let mut inner = after;
            let object = parse_stages(&mut inner, depth + 1)?;
            let [Token::Close(names), after @ ..] = inner else {
                return Err(unexpected(inner.first()));
            };
            (object, names.as_slice(), after)
        }
        _ => return Ok(None),
    };
    *rest = after;
    Ok(Some(match names {
        [] => object,
        _ => Expression::Fields(Box::new(object), names.to_vec()),
    }))
}
