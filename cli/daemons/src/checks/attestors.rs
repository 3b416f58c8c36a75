//! Finds node aliases that depend on a cloud attestor that this server does not enable.

use ca_server::config::Config;
use mintmark_cli_common::spiffe_id::{spiffe_id_from_wire, spiffe_id_to_wire};
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::pagination::fetch_at_most;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::spire::entry::ListEntriesRequest;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::list_entries_request::Filter;
use tonic::transport::Channel;

/// Page size and page limit for scanning node aliases.
const PAGE_SIZE: i32 = 1_000;
const PAGES_MAX: usize = 100;

/// Reports the first such alias. If there is none, reports whether the scan was incomplete.
pub async fn finding(config: &Config, channel: Channel) -> Option<Finding> {
    let disabled: Vec<&str> = AttestorKind::all()
        .filter(|kind| kind.info().is_cloud && !config.attestation.is_configured(*kind))
        .map(AttestorKind::name)
        .collect();
    let server = SpiffeId::server_id(&config.trust_domain).to_string();
    let filter = Filter {
        by_parent_id: Some(spiffe_id_to_wire("parent ID", &server).ok()?),
        ..Filter::default()
    };
    let mut client = EntryClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let (found, interruption) = fetch_at_most(PAGES_MAX, async move |page_token| {
        let request = ListEntriesRequest {
            filter: Some(filter.clone()),
            output_mask: None,
            page_size: PAGE_SIZE,
            page_token,
        };
        let page = Consistency::Local
            .send_request("list node aliases", request, |request| {
                client.list_entries(request)
            })
            .await?;
        let mut found = page.entries.iter().filter_map(|alias| {
            let mut types = alias.selectors.iter().map(|one| one.r#type.as_str());
            let method = types.find(|method| disabled.contains(method))?;
            Some((
                spiffe_id_from_wire(alias.spiffe_id.as_ref()?),
                method.to_owned(),
            ))
        });
        Ok(match found.next() {
            Some(first) => (vec![first], String::new()),
            None => (Vec::new(), page.next_page_token),
        })
    })
    .await;
    let Some((id, method)) = found.first() else {
        let what = format!("not all node aliases were checked: {}", interruption?);
        return Some(Finding::new("attestors", Severity::Info, what));
    };
    let what =
        format!("the node alias {id} selects {method} nodes, but that attestor is not configured");
    let fix = format!(
        "add `[attestation.{method}]` to each server's configuration, and restart the servers one at a time"
    );
    Some(
        Finding::new("attestors", Severity::Warning, what)
            .with_reason("such nodes cannot attest to this server")
            .fix(fix),
    )
}
