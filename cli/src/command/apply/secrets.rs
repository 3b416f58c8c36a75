//! The `secrets` section, which specifies the entries that may read each secret. The files never contain secret values.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::failure::Failure;
use mintmark_proto::mintmark::secrets::v1::Secret;
use mintmark_proto::mintmark::secrets::v1::secrets_client::SecretsClient;
use serde::Deserialize;
use tonic::transport::Channel;

use super::entries::PlannedEntries;
use super::files::Declared;
use super::invalid;
use super::plan::{Action, Change, Kind, Names, Plan, Target, Values, Verb};
use crate::command::entry::field_formats::null_as_default;
use crate::command::secret;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretDocument {
    name: String,
    /// All entries that may read the secret, identified by SPIFFE ID or entry ID.
    #[serde(deserialize_with = "null_as_default")]
    allow: Vec<String>,
}

pub async fn fetch(channel: Channel) -> Result<Vec<Secret>, Failure> {
    secret::list(&mut SecretsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
        .await
}

pub fn values(secret: &str, entry_id: &str) -> Values {
    vec![
        ("secret", secret.to_owned()),
        ("entry_id", entry_id.to_owned()),
    ]
}

pub async fn plan(
    declared: Declared<SecretDocument>,
    entries: &PlannedEntries,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    if declared.is_empty() {
        return Ok(());
    }
    let existing = fetch(target.channel.clone()).await?;
    let existing: BTreeMap<&str, &Secret> = existing.iter().map(|one| (&*one.name, one)).collect();
    let (mut names, mut deletions, mut owned) = (Names::default(), Vec::new(), 0);
    for (file, SecretDocument { name, allow }) in declared {
        names.insert(&name, &file)?;
        let old = existing.get(&*name).ok_or_else(|| {
            invalid(
                &file,
                format!("secret {name} does not exist, and files cannot contain its value"),
            )
            .with_next_step("store it first: `mintmark secret create NAME`")
        })?;
        let allowed: Result<BTreeSet<_>, _> =
            allow.iter().map(|one| resolve(one, entries)).collect();
        let allowed = allowed.map_err(|why| invalid(&file, format!("secret {name}: {why}")))?;
        let mut unlisted: BTreeSet<&String> = old.entry_ids.iter().collect();
        for (entry_id, spiffe_id) in allowed {
            let new = values(&name, entry_id);
            let compared = (unlisted.remove(entry_id).then(|| new.clone()), new);
            let action = Action::Allow {
                secret: name.clone(),
                entry_id: entry_id.clone(),
                spiffe_id: spiffe_id.clone(),
            };
            if let Some(change) = plan.put(
                Kind::Secrets,
                &format!("{name} for {spiffe_id}"),
                compared,
                action,
            ) {
                change.needs.push((Kind::Entries, spiffe_id.clone()));
            }
        }
        owned += old.entry_ids.len();
        for entry_id in unlisted {
            let reader = entries.spiffe_ids.get(entry_id).unwrap_or(entry_id);
            let action = Action::Withdraw {
                secret: name.clone(),
                entry_id: entry_id.clone(),
            };
            deletions.push(Change::new(
                Kind::Secrets,
                Verb::Delete,
                format!("{name} for {reader}"),
                action,
            ));
        }
    }
    plan.prune(Kind::Secrets, deletions, owned);
    Ok(())
}

/// Returns the ID and SPIFFE ID of the entry that an item of `allow` refers to.
///
/// A SPIFFE ID must belong to an entry declared in the files. Otherwise, anyone allowed to create an entry with that ID
/// would receive the secret on the next run.
fn resolve<'a>(
    item: &'a String,
    entries: &'a PlannedEntries,
) -> Result<(&'a String, &'a String), String> {
    let ids = |spiffe_id: &String| entries.ids.get(spiffe_id).map_or(&[][..], Vec::as_slice);
    if let Some(spiffe_id) = entries.spiffe_ids.get(item) {
        return match ids(spiffe_id).contains(item) {
            true => Ok((item, spiffe_id)),
            false => Err(format!("--prune would delete entry {item}")),
        };
    }
    match ids(item) {
        [id] if entries.declared.contains(item) => Ok((id, item)),
        [_, _, ..] => Err(format!(
            "several entries have the SPIFFE ID {item}: list their entry IDs instead"
        )),
        _ => Err(format!(
            "{item} is neither an entry ID nor the SPIFFE ID of an entry in the files"
        )),
    }
}
