//! `audit list`: searches the audit log.
//!
//! Searches use the server's index. If the server is too old to have one or is still building it, the command scans its
//! leaves and returns the same results.

use std::ops::Range;

use ca_server::code;
use ca_server::config::sinks::is_action_pattern;
use clap::Args;
use mintmark_audit::search::trim_serial;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_runtime::config::DurationText;
use tonic::Code;

use super::{Client, leaf};
use crate::command::entry::field_formats::ExpiryTime;
use crate::consistency::{Consistency, ConsistencyArgs};
use crate::context::Context;
use crate::failure::Failure;
use crate::output::print_note;

mod full_scan;

/// Actions that are administrative changes rather than routine activity.
pub const CHANGE_ACTIONS: [&str; 29] = [
    "entry.*",
    "agent.*",
    "token.*",
    "grant.*",
    "governance.*",
    "operator.*",
    "key.*",
    "settings.*",
    "witnesses.*",
    "server.*",
    "authority.*",
    "replacement.*",
    "trust-domain-key.*",
    "cluster.*",
    "backup.*",
    "request.*",
    "approvals.*",
    "authenticator.*",
    "policy.*",
    "federation.*",
    "issuer.*",
    "delegation.*",
    "secret.create",
    "secret.rotate",
    "secret.update",
    "secret.delete",
    "secret.allow",
    "secret.withdraw",
    "incident.*",
];

#[derive(Debug, Args)]
pub struct ListArgs {
    /// Filter by SPIFFE ID, matching its SVIDs, its entries and its actions.
    #[arg(long, value_name = "ID")]
    spiffe_id: Option<String>,
    /// Filter by certificate serial number, in hexadecimal.
    #[arg(long, value_name = "SERIAL", value_parser = Serial::parse)]
    serial: Option<Serial>,
    /// Filter by agent, including the SVIDs issued to it for workloads.
    #[arg(long, value_name = "ID")]
    agent: Option<String>,
    /// Filter by registration entry, matching changes to it and SVIDs issued for it.
    #[arg(long, value_name = "ENTRY_ID")]
    entry: Option<String>,
    /// Filter by actor: a SPIFFE ID, local for the server's admin socket, or server/NUMBER.
    #[arg(long, value_name = "ACTOR")]
    actor: Option<String>,
    /// Filter by action, such as x509.issue, or entry.* for all actions that start with `entry.`. Can be repeated.
    #[arg(long = "action", value_name = "ACTION", value_parser = action)]
    actions: Vec<String>,
    /// Show only administrative changes, excluding SVID issuance.
    #[arg(long, conflicts_with = "actions")]
    changes: bool,
    /// Show only denied requests.
    #[arg(long)]
    denied: bool,
    /// Show events since this time, such as 24h, 2027-01-31 or 2027-01-31T18:00:00Z.
    #[arg(long, value_name = "TIME")]
    since: Option<DateOrAge>,
    /// Show events before this time, in the same formats as --since.
    #[arg(long, value_name = "TIME")]
    until: Option<DateOrAge>,
    /// Stop after this many events.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Show only the most recent matching events, up to this many.
    #[arg(long, value_name = "COUNT", conflicts_with = "limit", value_parser = clap::value_parser!(u64).range(1..))]
    latest: Option<u64>,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

fn action(text: &str) -> Result<String, String> {
    if is_action_pattern(text) {
        return Ok(text.to_owned());
    }
    Err("write an action such as entry.create, or entry.*".to_owned())
}

/// A serial number without leading zeros.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Serial(Vec<u8>);

impl Serial {
    /// Accepts `0A:1B`, `0x0a1b` and `serial=A1B`.
    fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim().to_ascii_lowercase();
        let text = text.strip_prefix("serial=").unwrap_or(&text);
        let text = text.strip_prefix("0x").unwrap_or(text);
        let digits: String = text.chars().filter(|c| !matches!(c, ':' | ' ')).collect();
        let even = if digits.len().is_multiple_of(2) {
            ""
        } else {
            "0"
        };
        match hex::decode(format!("{even}{digits}")) {
            Ok(bytes) if !trim_serial(&bytes).is_empty() => Ok(Self(trim_serial(&bytes).to_vec())),
            _ => Err("write a serial number in hexadecimal".to_owned()),
        }
    }
}

/// Returns the bytes of a serial number, or `None` if the text is not one.
pub fn parse_serial(text: &str) -> Option<Vec<u8>> {
    Serial::parse(text).ok().map(|serial| serial.0)
}

/// A relative or absolute point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DateOrAge {
    Ago(std::time::Duration),
    At(Timestamp),
}

impl DateOrAge {
    pub fn resolve(self, now: Timestamp) -> Timestamp {
        match self {
            Self::Ago(duration) => now.saturating_sub(duration),
            Self::At(time) => time,
        }
    }
}

impl std::str::FromStr for DateOrAge {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(duration) = text.parse::<DurationText>() {
            return Ok(Self::Ago(duration.0));
        }
        let ExpiryTime(seconds) = text.parse().map_err(|e| format!("{e}, or 24h"))?;
        Ok(Self::At(Timestamp::from_unix_secs(seconds)))
    }
}

impl ListArgs {
    fn query(&self, now: Timestamp) -> wire::SearchRequest {
        let time = |time: Option<DateOrAge>| time.map_or(0, |time| time.resolve(now).unix_millis());
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        wire::SearchRequest {
            spiffe_id: text(&self.spiffe_id),
            agent: text(&self.agent),
            entry_id: text(&self.entry),
            serial: self
                .serial
                .clone()
                .map(|serial| serial.0)
                .unwrap_or_default(),
            actor: text(&self.actor),
            actions: match self.changes {
                true => CHANGE_ACTIONS.map(str::to_owned).to_vec(),
                false => self.actions.clone(),
            },
            denied: self.denied,
            since_ms: time(self.since),
            until_ms: time(self.until),
            held_at_ms: 0,
            limit: self.limit.or(self.latest).unwrap_or_default(),
            from_end: self.latest.is_some(),
        }
    }
}

pub async fn run(client: Client, args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let query = args.query(context.now());
    let mut found = false;
    let mut latest = Vec::new();
    let print = |leaf: wire::Leaf| {
        found = true;
        if args.latest.is_some() {
            latest.push(leaf);
            return Ok(());
        }
        leaf::print_leaf(leaf, context.output)
    };
    search_leaves(client, query, args.consistency.consistency, print).await?;
    for leaf in latest.into_iter().rev() {
        leaf::print_leaf(leaf, context.output)?;
    }
    if !found {
        print_note("no leaf matches");
    }
    Ok(())
}

/// Calls `on_leaf` for each leaf in a period that is visible to the caller, including erased leaves.
pub async fn read_leaves_between(
    time_range: Range<Timestamp>,
    context: &Context,
    on_leaf: impl FnMut(wire::Leaf) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let query = wire::SearchRequest {
        since_ms: time_range.start.unix_millis(),
        until_ms: time_range.end.unix_millis(),
        ..wire::SearchRequest::default()
    };
    let client = super::connect(context).await?;
    full_scan::scan_leaves_quietly(client, query, Consistency::default(), on_leaf).await
}

/// Calls `on_leaf` for each matching leaf.
pub async fn search_leaves(
    mut client: Client,
    query: wire::SearchRequest,
    consistency: Consistency,
    mut on_leaf: impl FnMut(wire::Leaf) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let failed = |status: tonic::Status| {
        consistency.add_no_quorum_hint(Failure::from_status("search the log", &status))
    };
    let begun = async {
        let mut stream = client
            .search(consistency.to_request(query.clone()))
            .await?
            .into_inner();
        let first = stream.message().await?;
        Ok((stream, first))
    };
    let (mut stream, mut next) = match begun.await {
        Ok(begun) => begun,
        Err(status) if lacks_index(&status) => {
            return full_scan::scan_leaves(client, query, consistency, on_leaf).await;
        }
        Err(status) => return Err(failed(status)),
    };
    while let Some(message) = next {
        for bytes in &message.leaves {
            on_leaf(leaf::decode_search_result(bytes)?)?;
        }
        next = stream.message().await.map_err(failed)?;
    }
    Ok(())
}

/// Older servers have no index, and a new server may still be building it.
fn lacks_index(status: &tonic::Status) -> bool {
    let is_making_it = status.message().contains(&code::NOT_READY.to_string());
    status.code() == Code::Unimplemented || status.code() == Code::Unavailable && is_making_it
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_serial_number_is_read_as_other_programs_print_it() {
        let wanted = Serial(vec![0x0a, 0x1b, 0x2c]);
        for text in [
            "0a1b2c",
            "0A:1B:2C",
            "0x0a1b2c",
            "serial=0A1B2C",
            "a1b2c",
            "000a1b2c",
        ] {
            assert_eq!(Serial::parse(text).unwrap(), wanted, "{text}");
        }
        for text in ["", "no", "0x", "00", "12 34 g"] {
            assert!(Serial::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_time_is_a_point_or_how_long_ago() {
        assert_eq!(
            "24h".parse(),
            Ok(DateOrAge::Ago(Duration::from_secs(86_400)))
        );
        let newyear = Timestamp::from_unix_secs(1_798_761_600);
        assert_eq!("2027-01-01".parse(), Ok(DateOrAge::At(newyear)));
        assert!("yesterday".parse::<DateOrAge>().is_err());
    }
}
