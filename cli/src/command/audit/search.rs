//! `audit list`: searches the audit log.

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::warn_about_foreign_ids;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_events::action::{is_action_pattern, unknown_action};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_verifier::search::{CHANGE_ACTIONS, parse_serial, search_leaves_with_notice};
use mintmark_verifier::server::Client;

use super::leaf;

#[derive(Debug, Args)]
pub struct ListArgs {
    /// Filter by SPIFFE ID, matching its SVIDs, its entries and its actions.
    #[arg(long, value_name = "SPIFFE_ID")]
    spiffe_id: Option<String>,
    /// Filter by certificate serial number, in hexadecimal.
    #[arg(long, value_name = "SERIAL", value_parser = Serial::parse)]
    serial: Option<Serial>,
    /// Filter by agent, including the SVIDs issued to it for workloads.
    #[arg(long, value_name = "ID")]
    agent: Option<String>,
    /// Filter by registration entry, matching changes to it and SVIDs issued for it.
    #[arg(long = "entry-id", alias = "entry", value_name = "ENTRY_ID")]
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
    Err("expected an action such as entry.create, or entry.*".to_owned())
}

/// A serial number without leading zeros.
#[derive(Debug, Clone)]
struct Serial(Vec<u8>);

impl Serial {
    fn parse(text: &str) -> Result<Self, &'static str> {
        parse_serial(text)
            .map(Self)
            .ok_or("expected a hexadecimal serial number")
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
            // One more shows whether the list is complete.
            limit: self
                .limit
                .or(self.latest)
                .map_or(0, |limit| limit.saturating_add(1)),
            from_end: self.latest.is_some(),
        }
    }
}

pub async fn run(client: Client, args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let query = args.query(context.now());
    // An end of 0 means that there is none.
    let has_end = query.until_ms != 0;
    if has_end && query.until_ms < query.since_ms {
        let [since, until] = [query.since_ms, query.until_ms].map(Timestamp::from_unix_millis);
        return Err(Failure::new(
            "MM-3532",
            Exit::Usage,
            format!("{until} is not after {since}"),
        ));
    }
    if has_end && query.until_ms == query.since_ms {
        print_note("warning: the period is empty, because --until is the same as --since");
    }
    for problem in args.actions.iter().filter_map(|one| unknown_action(one)) {
        print_note(&format!("warning: {problem}"));
    }
    let limit = args.limit.or(args.latest).unwrap_or(u64::MAX);
    let mut found = 0_u64;
    let mut latest = Vec::new();
    let print = |leaf: wire::Leaf| {
        found = found.saturating_add(1);
        if found > limit {
            return Ok(());
        }
        if args.latest.is_some() {
            latest.push(leaf);
            return Ok(());
        }
        leaf::print_leaf(leaf, context.output)
    };
    search_leaves_with_notice(
        client,
        query,
        args.consistency.consistency,
        note_full_scan,
        print,
    )
    .await?;
    for leaf in latest.into_iter().rev() {
        leaf::print_leaf(leaf, context.output)?;
    }
    if found > limit {
        print_note(&format!(
            "more than {limit} events match: raise the limit to see them"
        ));
    }
    if found == 0 {
        print_note("no leaf matches");
        let channel = context.args.connect_server(&context.host).await?;
        let ids = [&args.spiffe_id, &args.agent, &args.actor].map(Option::as_deref);
        warn_about_foreign_ids(channel, &ids).await;
    }
    Ok(())
}

pub fn note_full_scan() {
    print_note("this server has no search index yet, so the entire log is scanned");
}
