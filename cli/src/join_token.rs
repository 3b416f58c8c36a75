//! Reads a join token from a file, a pipe or the terminal, keeping it off the command line, which all local users can
//! see.
//!
//! The user is prompted only if a token is needed, and a file's encoding and line endings do not matter. Tokens are
//! created in `command::token`.

use std::io::IsTerminal as _;
use std::path::Path;

use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::print_note;

/// Longer than any token, so that a file with other content is detected.
const LENGTH_MAX: usize = 1_024;
const MISSING_TOKEN_HINT: &str = "give the token with `--token-file FILE`. `mintmark token server` and `mintmark token generate` on a \
                    server of the cluster make one";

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
        (None, None) if is_required => return Err(missing("there is no token")),
        (None, None) => return Ok(None),
    };
    only_word(&text).map(Some)
}

/// Prompts on the terminal.
fn ask() -> Result<String, Failure> {
    print_note("Paste the token:");
    let mut line = String::new();
    let read = std::io::stdin().read_line(&mut line);
    read.map_err(|e| missing("the token cannot be read").with_cause(&e))?;
    Ok(line)
}

fn only_word(text: &str) -> Result<String, Failure> {
    let mut words = text.split_whitespace();
    match (words.next(), words.next()) {
        (Some(token), None) if token.len() <= LENGTH_MAX => Ok(token.to_owned()),
        (None, _) => Err(missing("the token is empty")),
        _ => Err(missing("this is more than a token")),
    }
}

fn missing(what: &str) -> Failure {
    Failure::new("MM-3657", Exit::Usage, what).with_next_step(MISSING_TOKEN_HINT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_word_however_its_line_ends() {
        for text in ["4f1d", "4f1d\n", " 4f1d\r\n\r\n"] {
            assert_eq!(only_word(text).unwrap(), "4f1d", "{text:?}");
        }
        for (text, says) in [("\n", "empty"), ("token: 4f1d", "more than")] {
            let refused = only_word(text).unwrap_err().to_string();
            assert!(refused.contains(says), "{refused}");
        }
        assert!(only_word(&"x".repeat(LENGTH_MAX + 1)).is_err());
    }
}
