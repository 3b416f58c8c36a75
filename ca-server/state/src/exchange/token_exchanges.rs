//! Exchanges external tokens, such as those of CI systems, for SVIDs.
//!
//! A token can be exchanged only once across all servers, for a single key and entry, and is recorded until it expires.
//! After a restore, any token that may have been exchanged during the lost period is rejected. `ca-server` verifies
//! tokens, and the rules for entries are in `mintmark_governance::token_issuer`.

mod commands;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_governance::id_token::ID_TOKEN_LEEWAY;
pub use mintmark_governance::token_issuer::EXCHANGED_SVID_TTL_MAX;
use mintmark_governance::token_issuer::{ClaimRules, TokenEntryError, TokenIssuer};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Attestation, Leaf};
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::raft::v1::intent::{Kind, TokenSubject};
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, ExchangeToken, Intent, PutTokenIssuer, Refusal, RemoveTokenIssuer,
};
use mintmark_proto::mintmark::state::v1::Provider;

use crate::State;
use crate::cluster::epoch::EpochHistory;
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::format::{FORMAT_CI_CLAIMS, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of token issuers per cluster.
pub const TOKEN_ISSUERS_MAX: usize = 64;
/// Maximum number of exchanged, unexpired tokens. Each takes about 300 bytes of memory on every server.
pub const SPENT_TOKENS_MAX: usize = 100_000;
/// Maximum lifetime of an accepted token, which bounds how long it must be recorded.
pub const TOKEN_LIFETIME_MAX: Duration = Duration::from_hours(24);
/// How long an exchanged token can still obtain SVIDs for the same key, in case a response was lost.
const EXCHANGE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of selectors per token.
const TOKEN_SELECTORS_MAX: usize = 1_024;
/// A token's `jti` is truncated to this many bytes in the audit log.
const TOKEN_ID_MAX: usize = 64;

/// A token that was exchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SpentToken {
    until: Timestamp,
    at: Timestamp,
    key_sha256: [u8; 32],
    entry_id: EntryId,
    entry_revision: u64,
}

/// The trusted issuers and the tokens that have been exchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TokenExchanges {
    issuers: BTreeMap<String, TokenIssuer>,
    spent: BTreeMap<[u8; 32], SpentToken>,
    by_end: BTreeSet<(Timestamp, [u8; 32])>,
}

impl TokenExchanges {
    fn spend(&mut self, sha256: [u8; 32], token: SpentToken) {
        self.by_end.insert((token.until, sha256));
        self.spent.insert(sha256, token);
    }

    /// Removes expired tokens.
    pub(crate) fn prune(&mut self, now: Timestamp) {
        while let Some((until, sha256)) = self.by_end.first().copied() {
            if until > now {
                break;
            }
            self.by_end.remove(&(until, sha256));
            self.spent.remove(&sha256);
        }
    }

    pub(crate) fn encode(&self) -> Option<wire::TokenExchanges> {
        let spent = self.spent.iter().map(|(sha256, token)| wire::SpentToken {
            sha256: sha256.to_vec(),
            until_ms: token.until.unix_millis(),
            at_ms: token.at.unix_millis(),
            key_sha256: token.key_sha256.to_vec(),
            entry_id: token.entry_id.to_string(),
            entry_revision: token.entry_revision,
        });
        let all = wire::TokenExchanges {
            issuers: self.issuers.values().map(Into::into).collect(),
            spent: spent.collect(),
        };
        (all != wire::TokenExchanges::default()).then_some(all)
    }

    pub(crate) fn decode(wire: &wire::TokenExchanges) -> Option<Self> {
        let mut exchanges = Self::default();
        for issuer in &wire.issuers {
            let issuer = TokenIssuer::try_from(issuer).ok()?;
            exchanges.issuers.insert(issuer.name.clone(), issuer);
        }
        for token in &wire.spent {
            let sha256 = <[u8; 32]>::try_from(&*token.sha256).ok()?;
            let spent = SpentToken {
                until: Timestamp::from_unix_millis(token.until_ms),
                at: Timestamp::from_unix_millis(token.at_ms),
                key_sha256: <[u8; 32]>::try_from(&*token.key_sha256).ok()?,
                entry_id: EntryId::parse(&*token.entry_id).ok()?,
                entry_revision: token.entry_revision,
            };
            exchanges.spend(sha256, spent);
        }
        Some(exchanges)
    }

    /// Rejects an identity provider whose sign-in tokens would also be accepted as workload tokens.
    pub(crate) fn check_provider_is_not_token_issuer(&self, provider: &Provider) -> Decision<()> {
        let mut issuers = self.issuers.values();
        match issuers.find(|issuer| is_for_sign_ins(issuer, provider)) {
            Some(issuer) => Err(CommandRefusal::client_of_programs(&issuer.name)),
            None => Ok(()),
        }
    }

    fn require_token_issuer(&self, name: &str) -> Decision<&TokenIssuer> {
        let issuer = self.issuers.get(name);
        issuer.ok_or_else(|| CommandRefusal::no_token_issuer(name))
    }
}

pub(crate) fn token_issuer_leaf_subject(name: &str) -> String {
    format!("issuer/{name}")
}

impl EpochHistory {
    /// Validates a token's timestamps, and returns the time until which the token must be remembered.
    fn check_token_dates(&self, body: &ExchangeToken, now: Timestamp) -> Decision<Timestamp> {
        let issued = Timestamp::from_unix_millis(body.issued_at_ms);
        let expires = Timestamp::from_unix_millis(body.expires_at_ms);
        // Allow for the servers' expiry leeway and for clock skew between them.
        let until = expires.saturating_add(ID_TOKEN_LEEWAY.saturating_mul(2));
        if until <= now {
            return Err(CommandRefusal::invalid("the token has expired"));
        }
        if expires.since(issued) > TOKEN_LIFETIME_MAX || expires.since(now) > TOKEN_LIFETIME_MAX {
            return Err(CommandRefusal::invalid(
                "the token's lifetime must not exceed one day",
            ));
        }
        let began = self.start().map(|one| one.began_at_ms);
        let began = began.map(Timestamp::from_unix_millis);
        if began.is_some_and(|began| issued <= began.saturating_add(ID_TOKEN_LEEWAY)) {
            return Err(CommandRefusal::token_before_restore());
        }
        Ok(until)
    }
}

impl State {
    fn put_token_issuer(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &PutTokenIssuer,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let asked = body.issuer.clone().unwrap_or_default();
        let issuer = TokenIssuer::try_from(&asked)
            .map_err(|error| CommandRefusal::invalid(error.full_message()))?;
        issuer
            .validate()
            .map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let issuers = &self.token_exchanges.issuers;
        let is_known = issuers.contains_key(&issuer.name);
        if is_known && !body.replace {
            return Err(CommandRefusal::token_issuer_exists(&issuer.name));
        }
        let mut others = issuers.values().filter(|other| other.name != issuer.name);
        if let Some(other) = others.find(|other| other.url == issuer.url) {
            return Err(CommandRefusal::issuer_url_taken(&other.name));
        }
        if !is_known && issuers.len() >= TOKEN_ISSUERS_MAX {
            return Err(CommandRefusal::token_issuers_full(TOKEN_ISSUERS_MAX));
        }
        let people = self.settings().and_then(|all| all.provider.as_ref());
        if people.is_some_and(|provider| is_for_sign_ins(&issuer, provider)) {
            return Err(CommandRefusal::audience_of_people(&issuer.audience));
        }
        let action = if is_known {
            "issuer.update"
        } else {
            "issuer.create"
        };
        let subject = token_issuer_leaf_subject(&issuer.name);
        let exchanges = &mut self.token_exchanges;
        exchanges.issuers.insert(issuer.name.clone(), issuer);
        self.append_leaf(context, leaf_with_subject(context, action, subject));
        Ok(CommandResult::default())
    }

    fn remove_token_issuer(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RemoveTokenIssuer,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        if self.token_exchanges.issuers.remove(&body.name).is_none() {
            return Err(CommandRefusal::no_token_issuer(&body.name));
        }
        let subject = token_issuer_leaf_subject(&body.name);
        self.append_leaf(
            context,
            leaf_with_subject(context, "issuer.remove", subject),
        );
        Ok(CommandResult::default())
    }

    /// Rejects an entry under a token issuer unless its selectors are valid and identify the token's owner.
    pub(crate) fn check_token_exchange_entry(&self, entry: &RegistrationEntry) -> Decision<()> {
        let issuer = entry.parent_id.token_issuer();
        let Some(name) = issuer.filter(|_| self.format_version() >= FORMAT_RELEASE_0_3) else {
            return Ok(());
        };
        let issuer = self.token_exchanges.require_token_issuer(name)?;
        let checked = issuer
            .platform
            .check_entry(&entry.selectors, self.claim_rules());
        checked.map_err(|error| match error {
            TokenEntryError::MissingOwnerSelector { owner_selectors } => {
                CommandRefusal::unbound_entry(name, owner_selectors)
            }
            TokenEntryError::UnknownSelector {
                selector,
                known_selectors,
            } => CommandRefusal::foreign_selector(selector, known_selectors),
            other => CommandRefusal::invalid(other.to_string()),
        })
    }

    fn claim_rules(&self) -> ClaimRules {
        match self.format_version() >= FORMAT_CI_CLAIMS {
            true => ClaimRules::Current,
            false => ClaimRules::Release03,
        }
    }

    fn exchange_token(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ExchangeToken,
    ) -> Decision<CommandResult> {
        let Some(token) = self.check_token_exchange(body, context.now)? else {
            return Ok(CommandResult::default());
        };
        let entry = self.entries.get(&token.entry_id);
        let subject = entry.map_or(String::new(), |entry| entry.spiffe_id.to_string());
        let leaf = exchange_leaf(context, body, subject);
        let sha256 = parse_sha256("token_sha256", &body.token_sha256)?;
        self.token_exchanges.spend(sha256, token);
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// Validates an exchange without changing the state. Returns `None` for a retry of a recent exchange with the same
    /// key.
    pub(crate) fn check_token_exchange(
        &self,
        body: &ExchangeToken,
        now: Timestamp,
    ) -> Decision<Option<SpentToken>> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        self.epochs.check_issuance_not_held()?;
        let issuer = self.token_exchanges.require_token_issuer(&body.issuer)?;
        let sha256 = parse_sha256("token_sha256", &body.token_sha256)?;
        let key_sha256 = parse_sha256("key_sha256", &body.key_sha256)?;
        if let Some(known) = self.token_exchanges.spent.get(&sha256) {
            let is_same =
                known.key_sha256 == key_sha256 && known.entry_id.as_str() == body.entry_id;
            return match is_same && now < known.at.saturating_add(EXCHANGE_WINDOW) {
                true => Ok(None),
                false => Err(CommandRefusal::token_spent()),
            };
        }
        let until = self.epochs.check_token_dates(body, now)?;
        if self.token_exchanges.spent.len() >= SPENT_TOKENS_MAX {
            return Err(CommandRefusal::spent_tokens_full(SPENT_TOKENS_MAX));
        }
        let entry = self
            .entries
            .entry_at_revision(&body.entry_id, body.entry_revision, now)?;
        self.witnesses
            .check_witness_quorum_for_entry(now, &entry.id)?;
        let shown = parse_shown(&body.selectors)?;
        let is_below = entry.parent_id.token_issuer() == Some(&*issuer.name);
        if !is_below
            || !issuer
                .platform
                .admits(&entry.selectors, &shown, self.claim_rules())
        {
            return Err(CommandRefusal::token_without_entry(&issuer.name));
        }
        Ok(Some(SpentToken {
            until,
            at: now,
            key_sha256,
            entry_id: entry.id.clone(),
            entry_revision: entry.revision,
        }))
    }

    /// Validates an intent for a recently exchanged token whose entry is unchanged. Returns the SPIFFE ID and maximum
    /// TTL.
    pub(crate) fn check_exchanged_svid(
        &self,
        now: Timestamp,
        intent: &Intent,
        subject: &TokenSubject,
    ) -> Decision<(SpiffeId, Duration)> {
        let sha256 = parse_sha256("token_sha256", &subject.token_sha256)?;
        let token = self.token_exchanges.spent.get(&sha256);
        let token = token.filter(|token| now < token.at.saturating_add(EXCHANGE_WINDOW));
        let token = token.ok_or_else(CommandRefusal::token_spent)?;
        let entry =
            self.entries
                .entry_at_revision(token.entry_id.as_str(), token.entry_revision, now)?;
        self.token_exchanges
            .require_token_issuer(entry.parent_id.token_issuer().unwrap_or_default())?;
        if intent.kind() == Kind::X509 && intent.spki_sha256 != token.key_sha256 {
            let detail = "the token was exchanged for a different key";
            return Err(CommandRefusal::new(Refusal::NotAuthorized, detail));
        }
        self.witnesses
            .check_witness_quorum_for_entry(now, &entry.id)?;
        let policy = self.require_ttl_policy()?;
        let ttl = match intent.kind() {
            Kind::X509 => policy.x509_svid_ttl_for(entry.x509_svid_ttl),
            _ => policy.jwt_svid_ttl_for(entry.jwt_svid_ttl),
        };
        Ok((entry.spiffe_id.clone(), ttl.min(EXCHANGED_SVID_TTL_MAX)))
    }
}

/// Returns true if this issuer would accept a user's sign-in token as a workload token.
fn is_for_sign_ins(issuer: &TokenIssuer, provider: &Provider) -> bool {
    (&issuer.url, &issuer.audience) == (&provider.issuer, &provider.client_id)
}

/// Builds the audit leaf of an accepted or refused exchange.
pub(crate) fn exchange_leaf(
    context: &ApplyContext<'_>,
    body: &ExchangeToken,
    subject: String,
) -> Leaf {
    let mut token_id = body.token_id.clone();
    while token_id.len() > TOKEN_ID_MAX {
        token_id.pop();
    }
    Leaf {
        attestation: Some(Attestation {
            method: body.issuer.clone(),
            spki_sha256: body.key_sha256.clone(),
            evidence_sha256: body.token_sha256.clone(),
            selectors: u32::try_from(body.selectors.len()).unwrap_or(u32::MAX),
            shown: body.selectors.clone(),
            token_id,
        }),
        ..leaf_with_subject(context, "token.exchange", subject)
    }
}

fn parse_shown(texts: &[String]) -> Decision<Selectors> {
    if texts.len() > TOKEN_SELECTORS_MAX {
        return Err(CommandRefusal::too_many_selectors(TOKEN_SELECTORS_MAX));
    }
    let selectors = texts.iter().map(|text| text.parse::<Selector>());
    selectors
        .collect::<Result<_, _>>()
        .map_err(|error| CommandRefusal::invalid(error.to_string()))
}

/// Read access to issuers and exchanges.
impl State {
    /// Iterates over the trusted issuers, ordered by name.
    pub fn token_issuers(&self) -> impl ExactSizeIterator<Item = &TokenIssuer> {
        self.token_exchanges.issuers.values()
    }

    /// Returns the entries that match a token from this issuer with these selectors.
    ///
    /// This is not part of `apply()`, so the current rules apply regardless of the cluster format.
    #[must_use]
    pub fn entries_for_token(
        &self,
        issuer: &TokenIssuer,
        token_selectors: &Selectors,
        now: Timestamp,
    ) -> Vec<&RegistrationEntry> {
        let is_below = |entry: &&RegistrationEntry| {
            entry.parent_id.token_issuer() == Some(&*issuer.name) && entry.is_live(now)
        };
        let entries = token_selectors
            .iter()
            .flat_map(|one| self.entries.with_selector(one));
        let entries = entries.filter(is_below);
        let entries = entries.filter(|entry| {
            issuer
                .platform
                .admits(&entry.selectors, token_selectors, ClaimRules::Current)
        });
        let by_id: BTreeMap<_, _> = entries.map(|entry| (&entry.id, entry)).collect();
        by_id.into_values().collect()
    }

    /// Returns the current version of the entry that the token with this hash was exchanged for.
    #[must_use]
    pub fn entry_of_spent_token(&self, sha256: &[u8; 32]) -> Option<&RegistrationEntry> {
        let token = self.token_exchanges.spent.get(sha256)?;
        let entry = self.entries.get(&token.entry_id)?;
        let issuer = entry.parent_id.token_issuer()?;
        self.token_exchanges
            .issuers
            .contains_key(issuer)
            .then_some(entry)
    }
}
