//! `glob.match` and `glob.quote_meta`, as OPA defines them.
//!
//! The interpreter's implementations use file name patterns. They do not treat `:` as a delimiter, and they treat `**`
//! as `*` unless it is a whole path segment. A rule could therefore silently fail to match selectors and SPIFFE IDs.

use anyhow::{Context as _, bail};
use regex::{Regex, escape};
use regorus::Value;

pub fn glob_match(arguments: &[Value]) -> anyhow::Result<Value> {
    let [Value::String(pattern), delimiters, Value::String(text)] = arguments else {
        bail!("glob.match requires strings as its first and third arguments");
    };
    let delimiters = match delimiters {
        Value::Null => String::new(),
        Value::Array(list) if list.is_empty() => ".".to_owned(),
        Value::Array(list) => list.iter().map(delimiter).collect::<anyhow::Result<_>>()?,
        _ => bail!("glob.match requires an array of delimiters, or null"),
    };
    Ok(Value::from(compile(pattern, &delimiters)?.is_match(text)))
}

fn delimiter(value: &Value) -> anyhow::Result<&str> {
    match value {
        Value::String(text) if text.chars().count() == 1 => Ok(&**text),
        _ => bail!("a glob.match delimiter must be a single character, not {value}"),
    }
}

pub fn quote_meta(arguments: &[Value]) -> anyhow::Result<Value> {
    let [Value::String(text)] = arguments else {
        bail!("glob.quote_meta requires a string");
    };
    let quote = |c: char| {
        r"*?\[]{}"
            .contains(c)
            .then_some('\\')
            .into_iter()
            .chain([c])
    };
    Ok(Value::from(
        text.chars().flat_map(quote).collect::<String>(),
    ))
}

/// Translates a glob into a regular expression.
pub fn compile(pattern: &str, delimiters: &str) -> anyhow::Result<Regex> {
    let invalid = || format!("`{pattern}` is not a valid glob");
    let literal = |c: char| escape(c.encode_utf8(&mut [0; 4]));
    let one = match delimiters {
        "" => ".".to_owned(),
        _ => format!("[^{}]", escape(delimiters)),
    };
    let mut regex = String::new();
    let (mut open_braces, mut in_class) = (0_usize, false);
    let mut chars = pattern.chars().peekable();
    while let Some(c) = chars.next() {
        regex.push_str(&match c {
            '\\' => literal(chars.next().with_context(invalid)?),
            ']' | '-' if in_class => {
                in_class = c == '-';
                c.to_string()
            }
            _ if in_class => literal(c),
            '[' => {
                in_class = true;
                chars.next_if_eq(&'!').map_or("[", |_| "[^").to_owned()
            }
            '*' if chars.next_if_eq(&'*').is_some() => ".*".to_owned(),
            '*' => format!("{one}*"),
            '?' => one.clone(),
            '{' => {
                open_braces += 1;
                "(?:".to_owned()
            }
            ',' if open_braces > 0 => "|".to_owned(),
            '}' if open_braces > 0 => {
                open_braces -= 1;
                ")".to_owned()
            }
            _ => literal(c),
        });
    }
    Regex::new(&format!("(?s)^(?:{regex})$"))
        .ok()
        .with_context(invalid)
}

#[cfg(test)]
mod tests {
    use super::compile;

    #[test]
    fn only_a_double_star_crosses_delimiters() {
        for (pattern, delimiters, text, expected) in [
            ("spiffe://a/pay/**", "/", "spiffe://a/pay/eu/db", true),
            ("spiffe://a/pay**", "/", "spiffe://a/payments/db", true),
            ("spiffe://a/*", "/", "spiffe://a/pay/db", false),
            ("unix:*", ":", "unix:uid:0", false),
            ("unix:*:0", ":", "unix:uid:0", true),
            ("*.example.org", ".", "a.b.example.org", false),
            ("**.example.org", ".", "a.b.example.org", true),
            ("*", "", "a.b/c", true),
            ("a?c", ".", "a.c", false),
            ("{web,db-[0-9]},x", ".", "db-7,x", true),
            ("[!a-c*]", ".", "*", false),
            (r"\*(", ".", "*(", true),
        ] {
            let is_match = compile(pattern, delimiters).unwrap().is_match(text);
            assert_eq!(is_match, expected, "{pattern} {text}");
        }
        for invalid in ["[a", "{a", "a\\"] {
            assert!(compile(invalid, ".").is_err(), "{invalid}");
        }
    }
}
