//! Scans registration entries, and checks that SVIDs are issued with the TTL specified in each entry.

use std::time::Duration;

use mintmark_cli_common::duration::format_duration;
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::pagination::fetch_at_most;
use mintmark_identity::validity::longest_svid_ttl;
use mintmark_proto::mintmark::state::v1::Settings;
use mintmark_proto::spire::entry::ListEntriesRequest;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::types::{Entry, EntryMask};
use tonic::transport::Channel;

use crate::finding::{Finding, Severity};

/// Page size and page limit for scanning entries.
const PAGE_SIZE: i32 = 1_000;
const PAGES_MAX: usize = 10;

/// The entries that `doctor` has read, with only their IDs, TTLs, DNS names and key types.
#[derive(Debug, Default)]
pub struct ScannedEntries {
    pub entries: Vec<Entry>,
    /// The reason why the scan stopped early, if any.
    pub interruption: Option<String>,
}

pub async fn scan(channel: Channel) -> ScannedEntries {
    let mut client = EntryClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let (entries, interruption) = fetch_at_most(PAGES_MAX, async move |page_token| {
        let request = ListEntriesRequest {
            filter: None,
            output_mask: Some(EntryMask {
                spiffe_id: true,
                x509_svid_ttl: true,
                jwt_svid_ttl: true,
                dns_names: true,
                key_type: true,
                ..EntryMask::default()
            }),
            page_size: PAGE_SIZE,
            page_token,
        };
        // A local read also works without a quorum.
        let page = Consistency::Local
            .send_request("list entries", request, |request| {
                client.list_entries(request)
            })
            .await?;
        Ok((page.entries, page.next_page_token))
    })
    .await;
    ScannedEntries {
        entries,
        interruption: interruption.as_ref().map(ToString::to_string),
    }
}

/// Reports entries whose TTL is capped by the servers. If none are found, reports whether the scan was incomplete.
pub fn ttl_finding(scanned: &ScannedEntries, settings: &Settings) -> Option<Finding> {
    let longest = longest_svid_ttl(Duration::from_secs(settings.ca_ttl_seconds));
    let ttl_of = |entry: &Entry| {
        let seconds = entry.x509_svid_ttl.max(entry.jwt_svid_ttl);
        Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
    };
    let unchecked = scanned.interruption.as_ref().map(|reason| {
        let count = scanned.entries.len();
        format!("only the first {count} entries were checked: {reason}")
    });
    let mut shortened = scanned.entries.iter().filter(|one| ttl_of(one) > longest);
    let Some(first) = shortened.next() else {
        return unchecked.map(|what| Finding::new("entry-ttls", Severity::Info, what));
    };
    let id = first.spiffe_id.as_ref().map(spiffe_id_from_wire);
    let mut what = format!(
        "entry {} for {} specifies a TTL of {}, but SVIDs are valid for at most {}",
        first.id,
        id.unwrap_or_default(),
        format_duration(ttl_of(first)),
        format_duration(longest),
    );
    match shortened.count() {
        0 => {}
        more => what.push_str(&format!(" (also affected: {more} more)")),
    }
    what.extend(unchecked.map(|unchecked| format!("; {unchecked}")));
    let fix = format!(
        "run `mintmark entry update {}` with `--x509-svid-ttl {seconds}s` or `--jwt-svid-ttl {seconds}s`, or raise \
         `ttl.ca` to six times the TTL",
        first.id,
        seconds = longest.as_secs(),
    );
    let finding = Finding::new("entry-ttls", Severity::Warning, what);
    let why = "a workload that relies on the longer TTL is left with an expired SVID";
    Some(finding.with_reason(why).fix(fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortened_ttls_and_an_incomplete_scan_are_reported() {
        let found = |jwt_svid_ttl, interruption: Option<&str>| {
            let entry = Entry {
                jwt_svid_ttl,
                ..Entry::default()
            };
            let scanned = ScannedEntries {
                entries: vec![entry; 3],
                interruption: interruption.map(str::to_owned),
            };
            let settings = Settings {
                ca_ttl_seconds: 6_000,
                ..Settings::default()
            };
            ttl_finding(&scanned, &settings)
        };
        assert_eq!(found(1_000, None), None);
        let incomplete = found(1_000, Some("denied")).unwrap();
        assert_eq!(incomplete.severity, Severity::Info);
        let shortened = found(1_001, Some("denied")).unwrap();
        assert_eq!(shortened.severity, Severity::Warning);
        assert!(shortened.what.contains("2 more"), "{shortened:?}");
        assert!(shortened.what.ends_with(&incomplete.what), "{shortened:?}");
    }
}
