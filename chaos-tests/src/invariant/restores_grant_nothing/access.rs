//! Compares the access that two states grant, without consulting the audit log or the restore's
//! report.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::{AttestedNode, Authority, AuthorityState};
use mintmark_state::{DEPARTED_RECORD_RETENTION, State};

/// Fails with the first thing that `restored` allows and `lost` did not.
pub fn check_nothing_gained(restored: &State, lost: &State) -> Result<(), String> {
    let now = lost.last_command_time();
    agents(restored, lost)?;
    entries(restored, lost, now)?;
    operators(restored, lost, now)?;
    secrets_and_issuers(restored, lost)?;
    authorities(restored, lost)?;
    rules(restored, lost)
}

macro_rules! ensure {
    ($condition:expr, $($message:tt)*) => {
        if !$condition {
            return Err(format!($($message)*));
        }
    };
}

/// A restore may bring back such a record and its token's alias, because the agent can no longer resume.
fn has_expired(record: &AttestedNode, lost: &State) -> bool {
    let last_sign =
        Timestamp::from_unix_millis(record.svid_not_after_ms.max(record.attested_at_ms));
    lost.last_command_time().since(last_sign) > DEPARTED_RECORD_RETENTION
}

fn agents(restored: &State, lost: &State) -> Result<(), String> {
    ensure!(restored.join_token_count() == 0, "a join token is valid");
    for record in restored.agent_records().chain(lost.agent_records()) {
        let id = SpiffeId::parse(&record.agent_id).map_err(|error| error.to_string())?;
        let is_banned = |state: &State| state.agent_record(&id).is_some_and(|one| one.banned);
        ensure!(is_banned(restored) || !is_banned(lost), "{id} is unbanned");
        let is_back = restored.is_active_agent(&id) && !lost.is_active_agent(&id);
        ensure!(!is_back || has_expired(record, lost), "{id} is back");
    }
    Ok(())
}

fn entries(restored: &State, lost: &State, now: Timestamp) -> Result<(), String> {
    for entry in restored.entries().filter(|entry| entry.is_live(now)) {
        let was_allowed = lost.entry(&entry.id).is_some_and(|wide| {
            let end =
                |one: &RegistrationEntry| one.expires_at.map_or(i64::MAX, |at| at.unix_millis());
            // `lost` may know an agent that `restored` still names by its placeholder.
            let selectors = lost.selectors_as_stored_in_entries(entry.selectors.clone());
            entry.spiffe_id == wide.spiffe_id
                && lost.id_as_stored_in_entries(&entry.parent_id) == wide.parent_id
                && wide.selectors.is_subset(&selectors)
                && (wide.admin || !entry.admin)
                && (wide.downstream || !entry.downstream)
                && (entry.subject.is_empty() || entry.subject == wide.subject)
                && entry
                    .jwt_claims
                    .to_lines()
                    .iter()
                    .all(|claim| wide.jwt_claims.to_lines().contains(claim))
                && entry.federates_with.is_subset(&wide.federates_with)
                && entry
                    .dns_names
                    .iter()
                    .all(|name| wide.dns_names.contains(name))
                && end(entry) <= end(wide)
                && lost.ttl_policy().is_some_and(|ttls| {
                    let x509 = |one: &RegistrationEntry| ttls.x509_svid_ttl_for(one.x509_svid_ttl);
                    x509(entry) <= x509(wide)
                })
        });
        let is_expired_alias = || {
            let mut expired = restored
                .agent_records()
                .filter(|one| has_expired(one, lost));
            expired.any(|agent| {
                entry
                    .selectors
                    .iter()
                    .any(|one| one.value() == agent.agent_id)
            })
        };
        ensure!(
            was_allowed || is_expired_alias(),
            "{entry:?} was {:?}",
            lost.entry(&entry.id)
        );
    }
    Ok(())
}

fn operators(restored: &State, lost: &State, now: Timestamp) -> Result<(), String> {
    for grant in restored.grants().filter(|grant| grant.is_live(now)) {
        let was_granted = lost.grant(&grant.id).is_some_and(|wide| {
            (&grant.who, grant.role) == (&wide.who, wide.role)
                && wide.scope.contains_scope(&grant.scope)
                && wide
                    .until
                    .is_none_or(|end| grant.until.is_some_and(|own| own <= end))
        });
        ensure!(was_granted, "{grant:?} was {:?}", lost.grant(&grant.id));
    }
    for operator in restored.operators() {
        // Delegations end with the session.
        ensure!(!operator.is_active(now), "{} is signed in", operator.id);
    }
    let can_sign_in = restored
        .settings()
        .is_some_and(|all| all.provider.is_some());
    for id in lost
        .operators()
        .filter(|one| one.suspended)
        .map(|one| one.id)
    {
        let is_out = match restored.operator(&id) {
            Some(operator) => operator.suspended,
            None => !can_sign_in && restored.api_key(&id).is_none(),
        };
        ensure!(is_out, "{id} is no longer suspended");
    }
    for key in restored
        .api_keys()
        .filter(|key| key.secrets.iter().any(|one| one.expires_at > now))
    {
        let id = key.id;
        ensure!(lost.api_key(&id) == Some(key), "API key {id} is back");
    }
    Ok(())
}

fn secrets_and_issuers(restored: &State, lost: &State) -> Result<(), String> {
    for secret in restored.secrets() {
        let was_readable = lost.secret(&secret.name).is_some_and(|wide| {
            wide.version == secret.version && secret.entry_ids.is_subset(&wide.entry_ids)
        });
        ensure!(was_readable, "secret {} has more readers", secret.name);
    }
    for issuer in restored.token_issuers() {
        let was_trusted = lost.token_issuers().any(|one| one == issuer);
        ensure!(was_trusted, "issuer {} is back", issuer.name);
    }
    Ok(())
}

fn authorities(restored: &State, lost: &State) -> Result<(), String> {
    let is_revoked = |one: &Authority| one.state() == AuthorityState::Revoked;
    let is_out = |one: &Authority| is_revoked(one) || one.state() == AuthorityState::Retired;
    for old in lost.all_authorities().chain(lost.foreign_authorities()) {
        let mut all = restored
            .all_authorities()
            .chain(restored.foreign_authorities());
        let Some(new) = all.find(|one| one.id == old.id && !is_out(one)) else {
            continue;
        };
        ensure!(!is_revoked(old), "authority {} is back", old.id);
        ensure!(new.tainted || !old.tainted, "{} is untainted", old.id);
    }
    for partner in restored.federated_domains() {
        let name = partner.trust_domain();
        let Some(old) = lost.federated_domain(name) else {
            return Err(format!("the federation with {name} is back"));
        };
        ensure!(old.endpoint() == partner.endpoint(), "{name} has moved");
        if let Some(new) = partner.stored_bundle() {
            let was_trusted = old.stored_bundle().is_some_and(|old| {
                new.x509.iter().all(|one| {
                    old.x509
                        .iter()
                        .any(|wide| wide.certificate == one.certificate)
                }) && new
                    .jwt
                    .iter()
                    .all(|one| old.jwt_authority(one.kid()).is_some())
            });
            ensure!(was_trusted, "an authority of {name} is back");
        }
    }
    Ok(())
}

fn rules(restored: &State, lost: &State) -> Result<(), String> {
    let provider = |state: &State| state.settings().and_then(|all| all.provider.clone());
    let is_same = provider(restored).is_none_or(|one| Some(one) == provider(lost));
    ensure!(is_same, "an old identity provider is back");
    // Without governance there are no roles, and nothing to approve or govern.
    if restored.governance_enabled_at().is_none() {
        return Ok(());
    }
    let rule = |state: &State| state.approval_rule().copied().unwrap_or_default();
    let (new, old) = (rule(restored), rule(lost));
    let is_as_strict = (new.approvals, new.delay_seconds) >= (old.approvals, old.delay_seconds)
        && (new.forbids_emergencies || !old.forbids_emergencies);
    ensure!(is_as_strict, "the approval rule is {new:?}, not {old:?}");
    let (new, old) = (&restored.policy().text, &lost.policy().text);
    let is_as_strict = old.is_empty() || new == old || new.contains("lost in a restore");
    ensure!(is_as_strict, "an old policy is back");
    Ok(())
}
