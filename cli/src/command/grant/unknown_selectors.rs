//! Flags grant selectors that no sign-in produces.

use mintmark_client::notice::print_note;
use mintmark_governance::grant::Grant;

/// The selectors that servers derive for operators. A trailing colon stands for any value.
const OPERATOR_SELECTORS: [&str; 10] = [
    "oidc:group:",
    "oidc:sub:",
    "key:id:",
    "spiffe:id:",
    "factor:second",
    "factor:acr:",
    "factor:amr:",
    "flow:browser",
    "flow:key",
    "flow:remembered",
];

/// Only warns, because a newer server may derive more selectors.
pub fn warn_about_unknown_selectors(grant: &Grant) {
    let selectors = grant.who.iter().map(ToString::to_string);
    for selector in selectors.filter(|selector| !is_known(selector)) {
        print_note(&format!(
            "warning: no operator can match {selector}: use oidc:group:NAME, key:id:ID, spiffe:id:SPIFFE_ID, or a \
             selector from `mintmark operator show NAME`"
        ));
    }
}

fn is_known(selector: &str) -> bool {
    OPERATOR_SELECTORS.iter().any(|known| {
        let value = selector.strip_prefix(known);
        value.is_some_and(|value| value.is_empty() != known.ends_with(':'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_selectors_that_a_sign_in_produces_are_known() {
        for known in ["oidc:group:a:b", "factor:second", "factor:amr:otp"] {
            assert!(is_known(known), "{known}");
        }
        for unknown in ["oidc:grup:a", "oidc:group:", "oidc:email:a", "flow:keys"] {
            assert!(!is_known(unknown), "{unknown}");
        }
    }
}
