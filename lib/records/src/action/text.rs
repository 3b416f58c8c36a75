//! Renders a critical action as text, from the bytes that approvers sign.
//!
//! The text depends only on the signed bytes, which consist of the command and the diff stored with its request. It
//! includes every part of them that affects the outcome. Actions that this build does not recognize have no
//! description, so they cannot be approved without being reviewed.

use std::time::Duration;

use mintmark_governance::grant::Grant;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_identity::validity::DurationText;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{
    ApprovalRule, ConfirmRestore, MintSvid, NewAuthenticator,
};
use mintmark_proto::mintmark::exchange::v1::{TokenIssuer, TokenPlatform};
use mintmark_proto::mintmark::raft::v1::control_replacement::Order;
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::mintmark::raft::v1::{
    ChangeApprovalRule, ChangeSecretAccess, ChangeWitnesses, ConfirmGrant,
    ConnectKubernetesCluster, ControlReplacement, CreateTpmEnrolments, ImportAuthority, MigrateKek,
    PutFederation, RaiseFormat, ReadmitInstance, RemoveServer, ReplaceAuthorities, RevokeAuthority,
    TaintAuthority,
};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, Entry, Settings};
use sha2::{Digest as _, Sha256};

use crate::authority::{authority_kind_name, chain_validity};
use crate::changes::objects::{
    cluster_fields, entry_fields, foreign_authority_fields, selector_text,
};
use crate::changes::{Fields, selector_list};
use crate::settings::{recorded_key_values, witness_mode_name};

/// Lists one value per line, so that a single value cannot be mistaken for several.
fn field_lines<'a>(fields: impl Iterator<Item = (&'static str, &'a [String])>) -> Vec<String> {
    let lines = fields.flat_map(|(name, values)| {
        values
            .iter()
            .map(move |value| format!("  {name} = {value}"))
    });
    lines.collect()
}

pub(super) fn approval_rule(body: &ChangeApprovalRule) -> Vec<String> {
    let mut lines = vec![match &body.rule {
        None => "stop asking for approvals: one person can do everything again".to_owned(),
        Some(rule) => format!(
            "change what critical actions need to {}",
            describe_rule(rule)
        ),
    }];
    if !body.page.is_empty() {
        lines.push(format!(
            "page on which authenticators sign = {}. Those of another one count no more",
            body.page
        ));
    }
    lines
}

pub(super) fn new_authenticator(new: &NewAuthenticator) -> Vec<String> {
    let key = hex::encode(Sha256::digest(&new.public_key));
    vec![
        format!(
            "let whoever asks for this approve with the authenticator {:?}",
            new.name
        ),
        format!("key = sha256:{key}"),
    ]
}

pub(super) fn policy(text: &str) -> Vec<String> {
    if text.is_empty() {
        return vec!["use no policy any more: nothing is refused by rules of the site".to_owned()];
    }
    let first = "use this policy instead of the one before:".to_owned();
    let lines = text.lines().map(str::to_owned);
    std::iter::once(first).chain(lines).collect()
}

/// Describes an approval rule.
#[must_use]
pub fn describe_rule(rule: &ApprovalRule) -> String {
    let needs = match rule.approvals {
        0 => format!("a delay of {}", duration(rule.delay_seconds)),
        1 => "the approval of another person".to_owned(),
        count => format!("the approval of {count} other people"),
    };
    let needs = match (rule.approvals, rule.delay_seconds) {
        (1.., seconds @ 1..) => format!("{needs} and a delay of {}", duration(seconds)),
        _ => needs,
    };
    let needs = if rule.demands_authenticators {
        format!("{needs} with an authenticator")
    } else {
        needs
    };
    if rule.forbids_emergencies {
        format!("{needs}, also in an emergency")
    } else {
        needs
    }
}

fn duration(seconds: u64) -> String {
    DurationText(Duration::from_secs(seconds)).to_string()
}

fn kinds(kinds: impl Iterator<Item = AuthorityKind>) -> String {
    let names: Vec<_> = kinds.map(authority_kind_name).collect();
    if names.is_empty() {
        "all authorities".to_owned()
    } else {
        format!("the authorities for {}", names.join(" and "))
    }
}

pub(super) fn remove_server(body: RemoveServer) -> String {
    let RemoveServer {
        node_id,
        compromised,
    } = body;
    if compromised {
        format!(
            "remove server {node_id} for good, and replace the trust-domain key, which somebody else may have"
        )
    } else {
        format!("remove server {node_id} for good")
    }
}

pub(super) fn settings(settings: &Settings) -> Vec<String> {
    let values = recorded_key_values(settings).into_iter();
    let values = values.filter(|(_, value)| !value.is_empty());
    let first = "change the settings of the cluster. All that are set then:".to_owned();
    [first]
        .into_iter()
        .chain(values.map(|(key, value)| format!("{key} = {value}")))
        .collect()
}

pub(super) fn witnesses(body: &ChangeWitnesses) -> Vec<String> {
    let mut lines = vec!["change who cosigns the audit log:".to_owned()];
    if body.mode.is_some() {
        lines.push(format!("mode = {}", witness_mode_name(body.mode())));
    }
    for (name, seconds) in [("limit", body.limit_seconds), ("grace", body.grace_seconds)] {
        lines.extend(seconds.map(|seconds| format!("{name} = {}", duration(seconds))));
    }
    if let Some(policy) = &body.policy {
        lines.push("policy:".to_owned());
        lines.extend(String::from_utf8_lossy(policy).lines().map(str::to_owned));
    }
    lines
}

pub(super) fn entries<'a>(what: &str, entries: impl Iterator<Item = &'a Entry>) -> Vec<String> {
    let lines = |entry: &Entry| {
        let marks = [(entry.admin, "admin"), (entry.downstream, "downstream")];
        let marks = marks.into_iter().filter(|(is_marked, _)| *is_marked);
        let marks: Vec<_> = marks.map(|(_, mark)| mark).collect();
        let marked = if marks.is_empty() {
            String::new()
        } else {
            format!(", marked {}", marks.join(" and "))
        };
        let summary = format!(
            "{} below {} for {}{marked}",
            entry.spiffe_id,
            entry.parent_id,
            selector_list(entry.selectors.iter().map(selector_text), " ")
        );
        let summarized = ["spiffe_id", "parent_id", "selectors", "admin", "downstream"];
        let fields = entry_fields(entry);
        let details = fields.iter().filter(|(name, _)| !summarized.contains(name));
        [
            vec![summary, format!("  id = {}", entry.id)],
            field_lines(details),
        ]
        .concat()
    };
    [format!("{what}:")]
        .into_iter()
        .chain(entries.flat_map(lines))
        .collect()
}

pub(super) fn grant(grant: &Grant) -> Vec<String> {
    let who = selector_list(grant.who.iter().map(ToString::to_string), " with ");
    let end = |word: &str, end: Option<Timestamp>| {
        end.map(|end| format!(", {word} {end}")).unwrap_or_default()
    };
    let until = match grant.until {
        None => ", without an end".to_owned(),
        until => end("until", until),
    };
    let summary = format!(
        "give the role {} in {} to {who}{until}{}",
        grant.role,
        grant.scope,
        end("to be reviewed by", grant.review_by)
    );
    let details = Fields::default()
        .list("id", [grant.id])
        .text("basis", &grant.basis);
    [vec![summary], field_lines(details.iter())].concat()
}

pub(super) fn federation(body: &PutFederation) -> Vec<String> {
    let first = format!(
        "let workloads verify identities of trust domain {:?}, if their entry names it",
        body.trust_domain
    );
    let mut lines = vec![first];
    if let Some(endpoint) = &body.endpoint {
        lines.push(format!("URL of its bundle = {}", endpoint.url));
        lines.push(match endpoint.spiffe_id.as_str() {
            "" => "the server there shows a certificate that browsers accept".to_owned(),
            id => format!("the server there is {id}"),
        });
    }
    if !body.bundle.is_empty() {
        let hash = hex::encode(Sha256::digest(&body.bundle));
        lines.push(format!("bundle until the first answer = sha256:{hash}"));
    }
    if !body.pin.is_empty() {
        lines.push(format!(
            "pin of its trust-domain key = {}",
            hex::encode(&body.pin)
        ));
    }
    let condition = match body.condition() {
        Condition::Unspecified => None,
        Condition::NoEndpoint => Some("it has no endpoint yet"),
        Condition::Endpoint => Some("it has an endpoint already"),
        Condition::NoBundle => Some("it has no bundle yet"),
        Condition::Bundle => Some("it has a bundle already"),
        Condition::NeverKnown => Some("the cluster has never federated with it"),
    };
    lines.extend(condition.map(|condition| format!("only if {condition}")));
    if !body.managed_by.is_empty() {
        lines.push(format!("managed by = {}", body.managed_by));
    }
    lines
}

/// Identifies each authority by the hash of its certificate or key, because the creator of a certificate can choose its
/// key identifier.
pub(super) fn foreign_authorities(authorities: &[Authority]) -> Vec<String> {
    let first = "let workloads accept every identity that these authorities of others sign";
    let mut lines = vec![first.to_owned()];
    for authority in authorities {
        let added = if authority.certificate.is_empty() {
            &authority.public_key_spki
        } else {
            &authority.certificate
        };
        let hash = hex::encode(Sha256::digest(added));
        let kind = authority_kind_name(authority.kind());
        lines.push(format!("{kind} authority = sha256:{hash}"));
        lines.push(format!("  id = {}", authority.id));
        let fields = foreign_authority_fields(authority);
        let details = fields
            .iter()
            .filter(|(name, values)| *name != "kind" && *values != [hash.as_str()]);
        lines.extend(field_lines(details));
    }
    lines
}

pub(super) fn token_issuer(issuer: &TokenIssuer, replaces: bool) -> Vec<String> {
    let instead = if replaces {
        ", instead of what that name stands for now"
    } else {
        ""
    };
    let platform = match issuer.platform() {
        TokenPlatform::Github => "github",
        TokenPlatform::Gitlab => "gitlab",
        TokenPlatform::Kubernetes => "kubernetes",
        TokenPlatform::Other | TokenPlatform::Unspecified => "other",
    };
    let mut lines = vec![
        format!(
            "accept tokens of {} as issuer {:?}{instead}",
            issuer.url, issuer.name
        ),
        format!("platform = {platform}"),
        format!("audience = {}", issuer.audience),
    ];
    if !issuer.keys.is_empty() {
        let hash = hex::encode(Sha256::digest(&issuer.keys));
        lines.push(format!("keys = sha256:{hash}"));
    }
    for (name, claims) in [
        ("claims that tell owners apart", &issuer.owner_claims),
        ("other claims", &issuer.claims),
    ] {
        if !claims.is_empty() {
            lines.push(format!("{name} = {}", claims.join(" ")));
        }
    }
    lines
}

pub(super) fn allowed(action: Allowed) -> Option<Vec<String>> {
    let only = |text: String| Some(vec![text]);
    match action {
        Allowed::Mint(mint) => Some(minted(&mint)),
        Allowed::AdmitServer(body) => only(format!(
            "admit another {}, which gets every key of the cluster, with a token that lasts {}",
            if body.non_voter {
                "non-voting server"
            } else {
                "server"
            },
            duration(body.ttl_seconds)
        )),
        Allowed::JoinNode(body) => {
            let alias = match body.alias_spiffe_id.as_str() {
                "" => String::new(),
                alias => format!(" as {alias}"),
            };
            let mut lines = vec![format!(
                "let a node join{alias}, which can get all identities below it, with a token that lasts {}",
                duration(body.ttl_seconds)
            )];
            if !body.token_sha256.is_empty() {
                lines.push(format!(
                    "token = sha256:{}",
                    hex::encode(&body.token_sha256)
                ));
            }
            Some(lines)
        }
        Allowed::RotateKey(body) => {
            let mut lines = vec![format!("make another secret of API key {}", body.id)];
            if body.life_seconds != 0 {
                let (life, overlap) = (duration(body.life_seconds), duration(body.overlap_seconds));
                lines.push(format!(
                    "it lasts {life}, and the old ones at most {overlap} more"
                ));
            }
            Some(lines)
        }
        Allowed::CreateKey(body) => only(format!(
            "create API key {:?}, which lasts {} and has every role that is granted to flow:key",
            body.label,
            duration(body.life_seconds)
        )),
        Allowed::Backup(body) => {
            let first = "copy the whole cluster with its keys, for whoever has the key of:";
            let lines = [first.to_owned()].into_iter().chain(body.recipients);
            Some(lines.collect())
        }
        Allowed::PrepareAuthority(body) => {
            let kind = AuthorityKind::try_from(body.kind).ok()?;
            only(format!(
                "prepare the next authority for {}",
                authority_kind_name(kind)
            ))
        }
        Allowed::ConfirmRestore(body) => Some(confirmed_restore(&body)),
    }
}

fn confirmed_restore(restore: &ConfirmRestore) -> Vec<String> {
    let mut lines = vec![format!(
        "continue after a restore, in epoch {}, and repeat {} denials of the lost time",
        restore.epoch, restore.denials
    )];
    let authorities = restore.authorities.iter();
    lines.extend(authorities.map(|id| format!("taint or revoke authority {id}")));
    lines.push(format!(
        "denials = sha256:{}",
        hex::encode(&restore.denials_sha256)
    ));
    lines
}

fn minted(mint: &MintSvid) -> Vec<String> {
    let kind = if mint.spki_sha256.is_empty() {
        "JWT"
    } else {
        "X.509"
    };
    let life = match mint.ttl_seconds {
        0 => "as long as usual".to_owned(),
        seconds => duration(seconds),
    };
    let mut lines = vec![format!(
        "mint one {kind}-SVID for {}, which lasts {life}",
        mint.spiffe_id
    )];
    if !mint.spki_sha256.is_empty() {
        lines.push(format!("key = sha256:{}", hex::encode(&mint.spki_sha256)));
    }
    lines.extend(
        mint.dns_names
            .iter()
            .map(|name| format!("DNS name = {name}")),
    );
    lines.extend(
        mint.audience
            .iter()
            .map(|name| format!("audience = {name}")),
    );
    if !mint.audience_sha256.is_empty() {
        let hash = hex::encode(&mint.audience_sha256);
        lines.push(format!("audience in the audit log = sha256:{hash}"));
    }
    lines
}

pub(super) fn readmit_instance(body: &ReadmitInstance) -> Vec<String> {
    vec![format!(
        "readmit instance {}: the next agent that presents its identity document joins as this machine",
        body.instance
    )]
}

pub(super) fn create_tpm_enrolments(body: &CreateTpmEnrolments) -> Vec<String> {
    let count = body.enrolments.len();
    let summary = format!("let the machines with these TPMs join, until deleted ({count})");
    let lines = body.enrolments.iter().map(|one| {
        let (hash, name) = (hex::encode(&one.ek_sha256), &one.name);
        format!("  ek_sha256 = {hash}, name = {name:?}")
    });
    std::iter::once(summary).chain(lines).collect()
}

pub(super) fn taint_authority(body: &TaintAuthority) -> Vec<String> {
    let spread = match body.spread_seconds {
        0 => String::new(),
        seconds => format!(" within {}", duration(seconds)),
    };
    vec![format!(
        "taint authority {}: it signs nothing more, and agents replace what it signed{spread}",
        body.authority_id
    )]
}

pub(super) fn revoke_authority(body: &RevokeAuthority) -> Vec<String> {
    vec![format!(
        "revoke authority {}: nothing that it signed is accepted any more",
        body.authority_id
    )]
}

pub(super) fn import_authority(body: &ImportAuthority) -> Vec<String> {
    let imported = body.chain.split_first().and_then(|(own, issuers)| {
        let own = CaCertificate::parse(own).ok()?;
        let validity = chain_validity(&own, issuers).ok()?;
        (!issuers.is_empty()).then(|| (own.id().to_owned(), validity.not_after))
    });
    let (id, not_after) = imported.unwrap_or((String::new(), Timestamp::from_unix_millis(0)));
    let mut lines = vec![format!(
        "import X.509 authority {id} from an offline CA: it signs until {not_after}, and workloads trust its root"
    )];
    for (index, der) in body.chain.iter().enumerate() {
        let role = match index {
            0 => "certificate",
            _ if index.saturating_add(1) == body.chain.len() => "root",
            _ => "intermediate",
        };
        lines.push(format!(
            "{role} = sha256:{}",
            hex::encode(Sha256::digest(der))
        ));
    }
    if body.allow_exposed_key {
        lines.push("accept that a removed server or a backup may hold its key".to_owned());
    }
    lines
}

pub(super) fn replace_authorities(body: &ReplaceAuthorities) -> Vec<String> {
    let what = kinds(body.kinds());
    let mut lines = vec![if body.keep_old {
        format!("replace {what}, and let what they signed expire")
    } else {
        format!("replace {what} with everything that they signed")
    }];
    if let seconds @ 1.. = body.deadline_seconds {
        lines.push(format!(
            "skip agents and servers that delay a step by {seconds} s"
        ));
    }
    lines
}

pub(super) fn control_replacement(body: &ControlReplacement) -> Option<Vec<String>> {
    let verb = match body.order() {
        Order::Pause => "pause",
        Order::Continue => "continue",
        Order::Abort => "abort",
        Order::Unspecified => return None,
    };
    Some(vec![format!("{verb} the replacement of authorities")])
}

pub(super) fn migrate_kek(body: &MigrateKek) -> Vec<String> {
    let text = if body.cancel {
        "cancel the pending migration of the key-encryption key"
    } else if body.to_key_services {
        "seal every server's vault under the key services in its configuration"
    } else {
        "seal every server's vault under its local key or passphrase: key services no longer protect it"
    };
    vec![text.to_owned()]
}

pub(super) fn raise_format(body: &RaiseFormat) -> Vec<String> {
    vec![format!(
        "finish the upgrade to format {}: older servers cannot run any more",
        body.format
    )]
}

pub(super) fn confirm_grant(body: &ConfirmGrant) -> Vec<String> {
    vec![format!(
        "let grant {} go on until {}, also if it has lapsed",
        body.id,
        Timestamp::from_unix_millis(body.review_by_ms)
    )]
}

pub(super) fn connect_kubernetes_cluster(body: &ConnectKubernetesCluster) -> Option<Vec<String>> {
    let fields = cluster_fields(body.cluster.as_ref()?);
    let summary = "connect a Kubernetes cluster, whose admins can then obtain these identities";
    let lines = fields
        .iter()
        .map(|(name, values)| format!("  {name} = {values:?}"));
    Some(std::iter::once(summary.to_owned()).chain(lines).collect())
}

pub(super) fn change_secret_access(body: &ChangeSecretAccess) -> Option<Vec<String>> {
    let (name, entry) = (&body.name, &body.entry_id);
    body.allow.then(|| {
        vec![format!(
            "let the workloads of entry {entry} read the secret {name}"
        )]
    })
}
#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn the_words_for_a_restore_name_its_authorities_and_its_list() {
        let words = allowed(Allowed::ConfirmRestore(ConfirmRestore {
            epoch: 2,
            denials_sha256: vec![0xab, 0xcd],
            denials: 3,
            authorities: vec!["x0".into()],
        }));
        let expected = [
            "continue after a restore, in epoch 2, and repeat 3 denials of the lost time",
            "taint or revoke authority x0",
            "denials = sha256:abcd",
        ];
        assert_eq!(words.unwrap(), expected);
    }
}
