//! Derives join token IDs, and reads tokens from a file, a pipe or the terminal, since command-line arguments are
//! visible to all local users.
//!
//! The user is prompted only if a token is needed, and a file's encoding and line endings do not matter.

use std::io::IsTerminal as _;
use std::path::Path;

use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_proto::code;
use mintmark_records::leaf::join_token_leaf_subject;
use sha2::{Digest as _, Sha256};

use crate::context::Context;

/// Maximum input length. It exceeds the length of any token, so that a file containing something else can be detected.
const LENGTH_MAX: usize = 1_024;
const MISSING_TOKEN_HINT: &str = "pass the token with `--token-file FILE`. To create one, run `mintmark token server` or \
     `mintmark token create` on a server";

/// Returns the ID of a token.
pub fn token_id(token: &str) -> String {
    join_token_leaf_subject(&Sha256::digest(token))
}

/// Returns true if the entry was created for a join token that specifies a node alias. Without this entry, the alias
/// would not match any agent.
pub fn is_join_token_alias(id: &str) -> bool {
    id.starts_with("join-token-")
}

/// Reads the token from `token` or `file`. If neither is given and `is_required` is set, prompts on a terminal.
pub fn read_join_token(
    token: Option<&String>,
    file: Option<&Path>,
    is_required: bool,
    context: &Context,
) -> Result<Option<String>, Failure> {
    let is_terminal = std::io::stdin().is_terminal();
    let text = match (token, file) {
        (Some(token), _) => return Ok(Some(token.clone())),
        (None, Some(file)) if file.as_os_str() != "-" || !is_terminal => context.read_text(file)?,
        (None, Some(_)) => ask()?,
        (None, None) if is_required && is_terminal => ask()?,
        (None, None) if is_required => return Err(missing("no token was provided")),
        (None, None) => return Ok(None),
    };
    only_word(&text).map(Some)
}

/// Prompts on the terminal.
fn ask() -> Result<String, Failure> {
    print_note("Paste the token:");
    let mut line = String::new();
    let read = std::io::stdin().read_line(&mut line);
    read.map_err(|e| missing("cannot read the token").with_cause(&e))?;
    Ok(line)
}

fn only_word(text: &str) -> Result<String, Failure> {
    let mut words = text.split_whitespace();
    match (words.next(), words.next()) {
        (Some(token), None) if token.len() <= LENGTH_MAX => Ok(token.to_owned()),
        (None, _) => Err(missing("the token is empty")),
        _ => Err(missing("the input contains extra text besides the token")),
    }
}

fn missing(what: &str) -> Failure {
    Failure::new(code::NO_JOIN_TOKEN, what).with_next_step(MISSING_TOKEN_HINT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_word_however_its_line_ends() {
        for text in ["4f1d", "4f1d\n", " 4f1d\r\n\r\n"] {
            assert_eq!(only_word(text).unwrap(), "4f1d", "{text:?}");
        }
        for (text, says) in [("\n", "empty"), ("token: 4f1d", "extra text")] {
            let refused = only_word(text).unwrap_err().to_string();
            assert!(refused.contains(says), "{refused}");
        }
        assert!(only_word(&"x".repeat(LENGTH_MAX + 1)).is_err());
    }
}
