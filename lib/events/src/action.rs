//! Patterns that select audit events by action, such as `entry.create` or `entry.*`.

use mintmark_records::changes::is_continuation;
use mintmark_runtime::config::closest_word;

use crate::detection::pattern::matches_pattern;

/// All audit event actions, except for continuations and denied API methods.
const ACTIONS: &str = "\
    agent.adopt agent.attest agent.ban agent.evict agent.expire agent.replace-key agent.replace-node agent.resume agent.unban \
    approvals.change audit.archive audit.drop audit.lost audit.release \
    authenticator.add authenticator.withdraw authority.activate authority.adopt authority.append authority.import \
    authority.prepare authority.prove authority.publish authority.request authority.retire authority.revoke \
    authority.supersede authority.taint backup.create bundle.acknowledge checkpoint.cosign checkpoint.sign \
    cluster.epoch cluster.format cluster.hold cluster.initialize cluster.migrate-kek delegation.create \
    delegation.end denials.others detection.find detection.record entry.create entry.delete entry.update \
    federation.create federation.poll federation.refresh federation.remove federation.update governance.enable \
    grant.confirm grant.create grant.end grant.update incident.change incident.close incident.note incident.notify \
    incident.open instance.join instance.readmit issuer.create issuer.remove issuer.update jwt.issue key.create \
    key.revoke key.rotate kubernetes.connect kubernetes.delete operator.erase-name operator.renew operator.resume \
    operator.sign-in operator.sign-out operator.suspend operator.withhold policy.change private-socket.read \
    replacement.abort replacement.continue replacement.control replacement.pause replacement.start report.create \
    request.allow request.approve request.confirm request.deny request.emergency request.expire request.open \
    request.unconfirmed request.void secret.allow secret.create secret.delete secret.read secret.release \
    secret.rotate secret.update secret.withdraw server.admit server.change server.compromise server.forget \
    server.allow-list server.remove server.renew-key server.retire-key \
    server.svid-prefix settings.change state.prune svid.issue svid.mint token.create token.exchange \
    token.revoke tpm.create tpm.delete trust-domain-key.confirm trust-domain-key.prepare vault.drop vault.put \
    vault.rekey vault.reseal vault.wrap wit.issue witnesses.change x509.issue";

/// The service prefixes of API method names such as `agent.BanAgent`. Authorization failures use the method name as
/// their action.
const API_SERVICES: &str =
    "agent bundle debug entry localauthority logger svid trustdomain mintmark";

/// Returns all actions, except for continuations and denied API methods.
#[must_use]
pub fn known_actions() -> Vec<&'static str> {
    ACTIONS.split_whitespace().collect()
}

/// Returns an explanation if this name or wildcard pattern does not match any known audit action.
#[must_use]
pub fn unknown_action(pattern: &str) -> Option<String> {
    let actions = known_actions();
    let has_wildcard = pattern.contains(['*', '?']);
    let service = pattern.split('.').next().unwrap_or_default();
    let may_be_method = (API_SERVICES.split(' ').any(|one| one == service)
        || service.contains('*'))
        && (has_wildcard || pattern.contains(char::is_uppercase));
    if may_be_method
        || is_continuation(pattern)
        || actions.iter().any(|one| matches_pattern(pattern, one))
    {
        return None;
    }
    let kind = format!("{service}.");
    let related = actions.iter().filter(|one| one.starts_with(&kind));
    let related = related.copied().collect::<Vec<_>>().join(", ");
    let hint = match closest_word(pattern, &actions) {
        Some(meant) => format!("did you mean `{meant}`?"),
        None if related.is_empty() => "`mintmark audit list` shows the actions in use".to_owned(),
        None => format!("similar actions are {related}"),
    };
    Some(format!("no audit event has the action `{pattern}`; {hint}"))
}

/// Returns true if `text` is a well-formed action name, optionally ending in `*`.
#[must_use]
pub fn is_action_pattern(text: &str) -> bool {
    let name = text.strip_suffix('*').unwrap_or(text);
    let is_letter = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || ".-_".contains(c);
    name.contains('.') && name.chars().all(is_letter)
}

/// Returns true if the pattern equals the action, or ends in `*` and is a prefix of it.
#[must_use]
pub fn matches_action_pattern(pattern: &str, action: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(beginning) => action.starts_with(beginning),
        None => action == pattern,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    #![expect(clippy::disallowed_methods, reason = "reads the repository")]

    use std::path::PathBuf;

    use super::*;

    #[test]
    fn every_action_in_the_state_machine_is_known() {
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../../ca-server/state/src");
        let (mut paths, mut checked) = (vec![PathBuf::from(root)], 0);
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(
                    std::fs::read_dir(path)
                        .unwrap()
                        .map(|one| one.unwrap().path()),
                );
                continue;
            }
            // The names of test hosts look like actions.
            if path.ends_with("testing.rs") {
                continue;
            }
            let source = std::fs::read_to_string(&path).unwrap();
            let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let is_name = |text: &&str| {
                is_action_pattern(text)
                    && !text.contains('_')
                    && text
                        .split('.')
                        .all(|part| part.starts_with(char::is_alphabetic))
            };
            for name in source.split('"').filter(is_name) {
                assert_eq!(unknown_action(name), None, "{}", path.display());
                checked += 1;
            }
        }
        assert!(checked > 100, "{checked}");
    }

    #[test]
    fn an_unknown_action_gets_a_suggestion() {
        for known in [
            "entry.*",
            "*.create",
            "agent.BanAgent",
            "mintmark.cluster.*",
            "entry.continued",
        ] {
            assert_eq!(unknown_action(known), None);
        }
        for (unknown, hint) in [
            ("agent.bann", "`agent.ban`?"),
            ("key.withdrawal", "key.revoke"),
            ("entries.*", "audit list"),
        ] {
            assert!(unknown_action(unknown).unwrap().contains(hint), "{unknown}");
        }
    }
}
