//! The filters of `entry list`, `export` and `count`.

use std::collections::BTreeSet;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::warn_about_foreign_ids;
use mintmark_cli_common::short_ids::to_search_words;
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
use mintmark_client::pagination::fetch_all;
use mintmark_identity::scope::Scope;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::cluster::v1::FindEntriesRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::entry as wire;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::types;
use tonic::transport::Channel;

use super::document::{EntryDocument, SelectorDocument};
use super::parents::resolve_parent;
use super::requests;

/// Flags that filter entries.
#[derive(Debug, Args)]
pub struct FilterArgs {
    /// Filter by SPIFFE ID, or by its path.
    #[arg(long)]
    spiffe_id: Option<String>,
    /// Filter by parent: its SPIFFE ID, /PATH or agent:NAME.
    #[arg(long)]
    parent_id: Option<String>,
    /// Filter by selector. Repeat to require several.
    #[arg(long = "selector", value_name = "KIND:VALUE")]
    selectors: Vec<String>,
    /// Include only SPIFFE IDs at or below this path, such as /prod/payments.
    #[arg(long, value_name = "PATH")]
    scope: Option<Scope>,
    /// Filter by words in the SPIFFE ID, parent, selectors, DNS names or hint. All words must occur.
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// Filter by hint.
    #[arg(long)]
    hint: Option<String>,
    /// Include only downstream entries.
    #[arg(long)]
    downstream: bool,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

impl FilterArgs {
    /// Expands the short forms of IDs, and warns about IDs of another trust domain.
    pub async fn resolve(&mut self, channel: &Channel, context: &Context) -> Result<(), Failure> {
        for id in [&mut self.spiffe_id, &mut self.parent_id]
            .into_iter()
            .flatten()
        {
            // `agent list` prints paths without the first slash. A dot or a colon suggests a mistyped SPIFFE ID instead.
            let first_segment = id.split('/').next().unwrap_or_default();
            if !first_segment.is_empty() && !first_segment.contains(['.', ':']) {
                id.insert(0, '/');
            }
            *id = resolve_parent(id, context).await?;
        }
        let ids = [self.spiffe_id.as_deref(), self.parent_id.as_deref()];
        warn_about_foreign_ids(channel.clone(), &ids).await;
        Ok(())
    }

    /// Lists the matching entries.
    pub async fn list(&self, channel: &Channel) -> Result<Vec<EntryDocument>, Failure> {
        let mut client =
            EntryClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let mut entries =
            requests::list(&mut client, self.to_list()?, self.consistency.consistency).await?;
        if let Some(scope) = &self.scope {
            entries.retain(|one| {
                SpiffeId::parse(&one.spiffe_id).is_ok_and(|id| scope.contains_id(&id))
            });
        }
        if let Some(text) = &self.filter {
            let ids = self.search(channel, text).await?;
            entries.retain(|one| ids.contains(&one.id));
        }
        Ok(entries)
    }

    pub async fn count(&self, channel: &Channel) -> Result<i32, Failure> {
        // SPIRE's API has neither of these filters.
        if self.scope.is_some() || self.filter.is_some() {
            let entries = self.list(channel).await?;
            return Ok(i32::try_from(entries.len()).unwrap_or(i32::MAX));
        }
        let mut client = EntryClient::new(channel.clone());
        let asked = wire::CountEntriesRequest {
            filter: Some(self.to_count()?),
        };
        let consistency = self.consistency.consistency;
        let response = consistency
            .send_request("count entries", asked, |asked| client.count_entries(asked))
            .await?;
        Ok(response.count)
    }

    /// Returns the IDs of the entries with these words. The server does the matching, as it does for the console.
    async fn search(&self, channel: &Channel, text: &str) -> Result<BTreeSet<String>, Failure> {
        let mut client =
            ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let consistency = self.consistency.consistency;
        let found = fetch_all(async |page_token| {
            let request = FindEntriesRequest {
                text: to_search_words(text),
                page_token,
                ..FindEntriesRequest::default()
            };
            let page = consistency
                .send_request("find entries", request, |request| {
                    client.find_entries(request)
                })
                .await?;
            Ok((page.entries, page.next_page_token))
        })
        .await?;
        Ok(found.into_iter().map(|entry| entry.id).collect())
    }

    fn selector_match(&self) -> Result<Option<types::SelectorMatch>, Failure> {
        if self.selectors.is_empty() {
            return Ok(None);
        }
        let texts = self.selectors.iter().cloned();
        let selectors = texts.map(|text| SelectorDocument::Text(text).to_wire());
        Ok(Some(types::SelectorMatch {
            selectors: selectors.collect::<Result<_, _>>()?,
            r#match: types::selector_match::MatchBehavior::MatchSuperset.into(),
        }))
    }

    fn to_list(&self) -> Result<wire::list_entries_request::Filter, Failure> {
        Ok(wire::list_entries_request::Filter {
            by_spiffe_id: self
                .spiffe_id
                .as_deref()
                .map(|id| spiffe_id_to_wire("--spiffe-id", id))
                .transpose()?,
            by_parent_id: self
                .parent_id
                .as_deref()
                .map(|id| spiffe_id_to_wire("--parent-id", id))
                .transpose()?,
            by_selectors: self.selector_match()?,
            by_federates_with: None,
            by_hint: self.hint.clone(),
            by_downstream: self.downstream.then_some(true),
        })
    }

    fn to_count(&self) -> Result<wire::count_entries_request::Filter, Failure> {
        let list = self.to_list()?;
        Ok(wire::count_entries_request::Filter {
            by_spiffe_id: list.by_spiffe_id,
            by_parent_id: list.by_parent_id,
            by_selectors: list.by_selectors,
            by_federates_with: None,
            by_hint: list.by_hint,
            by_downstream: list.by_downstream,
        })
    }
}
