//! `mintmark dump`: prints the cluster's configuration as a single document. Running `mintmark diff` on the output
//! reports no differences.

use std::collections::BTreeMap;

use clap::Args;
use mintmark_cli_common::bundle::fetch_foreign_bundle;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::list_domains;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::entry::DEVELOPMENT_USER_ENTRY_ID;
use tonic::transport::Channel;

use super::plan::Kind;
use super::{entries, grants, issuers, secrets, settings};
use crate::command::entry::document::EntryDocument;
use crate::command::entry::export::{ExportedEntry, print_file, select_and_sort};
use crate::command::issuer::platform_name;
use crate::command::policy;

/// Arguments of `mintmark dump`.
#[derive(Debug, Args)]
#[command(after_help = "\
The output contains no secret values. Entries of join tokens and of Kubernetes resources are omitted.

Examples:
  mintmark dump > cluster.yaml
  mintmark dump entries secrets")]
pub struct DumpArgs {
    /// Sections to print (default: all).
    #[arg(value_enum, value_name = "SECTION")]
    sections: Vec<Kind>,
}

pub async fn run(args: DumpArgs, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let file = Box::pin(sections(&args.sections, channel, context)).await;
    let file = file.map_err(|failure| match failure.exit() {
        Exit::Denied => failure.with_next_step(
            "specify the sections that your role can read, for example `mintmark dump entries secrets`",
        ),
        _ => failure,
    })?;
    print_file(&file, context.output)
}

async fn sections(kinds: &[Kind], channel: Channel, context: &Context) -> Result<Record, Failure> {
    let has = |kind| kinds.is_empty() || kinds.contains(&kind);
    let mut file = Record::default();
    if has(Kind::Settings) {
        let values = settings::values(&settings::fetch(channel.clone()).await?).into_iter();
        let values = values.filter(|(_, value)| !value.is_empty());
        let values: BTreeMap<_, _> = values
            .map(|(key, value)| (settings::file_key(key), value))
            .collect();
        file = file.and(record! { "settings": values });
    }
    if has(Kind::Issuers) {
        let all = issuers::fetch(channel.clone())
            .await?
            .into_iter()
            .map(|one| {
                record! {
                    "name": one.name;
                    "platform": platform_name(&one);
                    "url": one.url;
                    "audience": one.audience;
                    "keys": String::from_utf8_lossy(&one.keys) => omit_empty;
                    "owner_claims": one.owner_claims => omit_empty;
                    "claims": one.claims => omit_empty;
                }
            });
        file = file.and(record! { "issuers": Vec::from_iter(all) });
    }
    if has(Kind::Federations) {
        let all = federations(&channel).await?;
        file = file.and(record! { "federations": all });
    }
    // Maps each entry ID to the SPIFFE ID that secrets can use to refer to that entry.
    let mut names = BTreeMap::new();
    if has(Kind::Entries) {
        let mut all = entries::fetch(channel.clone()).await?;
        let mut counts = BTreeMap::<String, usize>::new();
        for entry in &all {
            *counts.entry(entry.spiffe_id.clone()).or_default() += 1;
        }
        let is_dumped = |one: &EntryDocument| {
            !entries::is_from_kubernetes(one) && one.id != DEVELOPMENT_USER_ENTRY_ID
        };
        all.retain(is_dumped);
        select_and_sort(&mut all);
        let unique = all
            .iter()
            .filter(|one| counts.get(&one.spiffe_id) == Some(&1) && one.expires_at.0 == 0);
        names.extend(unique.map(|one| (one.id.clone(), one.spiffe_id.clone())));
        file = file.and(record! { "entries": Vec::from_iter(all.iter().map(ExportedEntry)) });
    }
    if has(Kind::Grants) {
        let all = grant_records(context).await?;
        file = file.and(record! { "grants": all });
    }
    if has(Kind::Secrets) {
        let all = secrets::fetch(channel).await?.into_iter().map(|one| {
            let allow = one.entry_ids.iter().map(|id| names.get(id).unwrap_or(id));
            record! { "name": one.name; "allow": Vec::from_iter(allow) }
        });
        file = file.and(record! { "secrets": Vec::from_iter(all) });
    }
    if has(Kind::Policy) {
        let text = policy::fetch(context).await?.text;
        file = file.and(record! { "policy": text => omit_empty });
    }
    Ok(file)
}

async fn grant_records(context: &Context) -> Result<Vec<Record>, Failure> {
    let mut all = grants::fetch(context).await?;
    all.dedup_by_key(|one| grants::name(one));
    let records = all.iter().map(|one| {
        record! {
            "who": one.who;
            "role": one.role.name();
            "scope": one.scope;
            "until": grants::time_text(one.until) => omit_empty;
            "review_by": grants::time_text(one.review_by) => omit_empty;
            "basis": one.basis => omit_empty;
        }
    });
    Ok(records.collect())
}

async fn federations(channel: &Channel) -> Result<Vec<Record>, Failure> {
    let mut records = Vec::new();
    for domain in list_domains(channel.clone(), Consistency::Linearizable).await? {
        let endpoint = domain.endpoint.unwrap_or_default();
        let profile = match (&*endpoint.url, &*endpoint.spiffe_id) {
            ("", _) => "",
            (_, "") => "https_web",
            _ => "https_spiffe",
        };
        let mut bundle = String::new();
        if let Ok(name) = domain.trust_domain.parse()
            && domain.has_bundle
            && profile != "https_web"
        {
            let stored = fetch_foreign_bundle(channel.clone(), &name).await?;
            if !stored.is_empty() {
                bundle = String::from_utf8_lossy(&stored.to_document()).into_owned();
            }
        }
        // A federation without an endpoint or keys has no effect and cannot be declared.
        if !profile.is_empty() || !bundle.is_empty() {
            records.push(record! {
                "trust_domain": domain.trust_domain;
                "url": endpoint.url => omit_empty;
                "profile": profile => omit_empty;
                "endpoint_id": endpoint.spiffe_id => omit_empty;
                "bundle": bundle => omit_empty;
            });
        }
    }
    Ok(records)
}
