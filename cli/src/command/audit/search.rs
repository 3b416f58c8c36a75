//! `audit list`: searches the audit log.

use clap::Args;
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::warn_about_foreign_ids;
use mintmark_cli_common::names::{
    ANONYMOUS_ACTOR, Names, RECORDED_ANONYMOUS_ACTOR, Subject, is_builtin_actor,
};
use mintmark_cli_common::short_ids::{is_partial_id, resolve_unique_id};
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_events::action::{is_action_pattern, unknown_action};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_verifier::gaps::{check_empty_result, warn_of_gaps};
use mintmark_verifier::search::{CHANGE_ACTIONS, parse_serial, search_leaves_with_notice};
use mintmark_verifier::server::Client;
use tokio::sync::mpsc::unbounded_channel;

use super::leaf;
use crate::command::agent::find_agent;
use crate::command::entry::parents::resolve_parent;
use crate::command::entry::resolve_entry_id;

/// Maximum number of events whose names are looked up together.
const BATCH_MAX: usize = 1_000;

#[derive(Debug, Args)]
pub struct ListArgs {
    /// Show only events for this SPIFFE ID's SVIDs and entries, and the actions that it performed. Also accepts /PATH.
    #[arg(long, value_name = "SPIFFE_ID")]
    spiffe_id: Option<String>,
    /// Filter by certificate serial number, in hexadecimal.
    #[arg(long, value_name = "SERIAL", value_parser = Serial::parse)]
    serial: Option<Serial>,
    /// Filter by agent ID or node name, including the SVIDs issued to it for workloads.
    #[arg(long, value_name = "ID")]
    agent: Option<String>,
    /// Filter by registration entry, matching changes to it and SVIDs issued for it.
    #[arg(long = "entry-id", alias = "entry", value_name = "ENTRY_ID")]
    entry: Option<String>,
    /// Filter by actor: an operator's or a node's name, a SPIFFE ID, local for the admin socket, or server/NUMBER.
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
            actions: if self.changes {
                CHANGE_ACTIONS.map(str::to_owned).to_vec()
            } else {
                self.actions.clone()
            },
            denied: self.denied,
            since_ms: time(self.since),
            until_ms: time(self.until),
            // Request one extra event to detect whether the list is truncated.
            limit: self
                .limit
                .or(self.latest)
                .map_or(0, |limit| limit.saturating_add(1)),
            from_end: self.latest.is_some(),
            ..wire::SearchRequest::default()
        }
    }
}

pub async fn run(client: Client, args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let mut query = args.query(context.now());
    // An end time of 0 means that the range is unbounded.
    let has_end = query.until_ms != 0;
    if has_end && query.until_ms < query.since_ms {
        let [since, until] = [query.since_ms, query.until_ms].map(Timestamp::from_unix_millis);
        return Err(Failure::new(
            code::TIME_RANGE_INVALID,
            format!("{until} is not after {since}"),
        ));
    }
    if has_end && query.until_ms == query.since_ms {
        print_note("warning: the period is empty, because --until is the same as --since");
    }
    for problem in args.actions.iter().filter_map(|one| unknown_action(one)) {
        print_note(&format!("warning: {problem}"));
    }
    query.spiffe_id = resolve_parent(&query.spiffe_id, context).await?;
    query.actor = resolve_actor(&query.actor, context).await?;
    query.agent = resolve_agent(&query.agent, context).await?;
    if is_partial_id(&query.entry_id) {
        let channel = context.args.connect_server(&context.host).await?;
        let mut entries = EntryClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        query.entry_id = resolve_entry_id(&mut entries, query.entry_id).await?;
    }
    let limit = args.limit.or(args.latest).unwrap_or(u64::MAX);
    let (found, gaps) = print_matches(client, query, limit, args, context).await?;
    if found == 0 {
        check_empty_result(&gaps)?;
    }
    warn_of_gaps(&gaps);
    if found > limit {
        print_note(&format!(
            "more events match than the limit of {limit}: raise the limit to see them"
        ));
    }
    if found == 0 {
        print_note("no audit event matches");
        let channel = context.args.connect_server(&context.host).await?;
        let ids = [&args.spiffe_id, &args.agent, &args.actor].map(Option::as_deref);
        warn_about_foreign_ids(channel, &ids).await;
    }
    Ok(())
}

/// Prints at most `limit` events, and returns how many the server sent, and the gaps.
async fn print_matches(
    client: Client,
    query: wire::SearchRequest,
    limit: u64,
    args: &ListArgs,
    context: &Context,
) -> Result<(u64, Vec<wire::Gap>), Failure> {
    // Both futures run on this task, so the queue grows only while names are being looked up.
    let (sender, mut receiver) = unbounded_channel();
    let search = async move {
        let mut found = 0_u64;
        let enqueue = |leaf| {
            found = found.saturating_add(1);
            if found > limit {
                return Ok(());
            }
            sender.send(leaf).map_err(|_| Failure::output_closed())
        };
        let consistency = args.consistency.consistency;
        let searched =
            search_leaves_with_notice(client, query, consistency, note_full_scan, enqueue).await;
        // A failed search is reported after the events that it did find.
        Ok(searched.map(|gaps| (found, gaps)))
    };
    let print = async {
        let (mut names, mut batch) = (Names::default(), Vec::new());
        while receiver.recv_many(&mut batch, BATCH_MAX).await > 0 {
            if args.latest.is_none() {
                leaf::print_leaves(std::mem::take(&mut batch), &mut names, context).await?;
            }
        }
        // The latest events arrive newest first.
        batch.reverse();
        leaf::print_leaves(batch, &mut names, context).await
    };
    tokio::try_join!(Box::pin(search), Box::pin(print))?.0
}

/// Resolves the name of an operator or a node. Unknown input is kept, and matches nothing.
async fn resolve_actor(input: &str, context: &Context) -> Result<String, Failure> {
    if input == ANONYMOUS_ACTOR {
        return Ok(RECORDED_ANONYMOUS_ACTOR.to_owned());
    }
    if is_builtin_actor(input) || is_whole_id(input) {
        return Ok(input.to_owned());
    }
    let channel = context.args.connect_server(&context.host).await?;
    let trust_domain = fetch_bundle(channel.clone()).await?.trust_domain;
    let names = Names::of_operators(&channel).await;
    let ids = names
        .subjects_named(input)
        .filter_map(|subject| match subject {
            Subject::Operator(id) => Some(SpiffeId::operator_id(&trust_domain, &id.parse().ok()?)),
            _ => None,
        });
    let ids = Vec::from_iter(ids);
    if ids.is_empty() {
        resolve_agent(input, context).await
    } else {
        resolve_unique_id(input, &Vec::from_iter(ids.iter().map(SpiffeId::as_str)))
    }
}

/// Resolves a node name or a partial ID. Unknown input is kept, and matches nothing.
async fn resolve_agent(input: &str, context: &Context) -> Result<String, Failure> {
    if is_whole_id(input) {
        return Ok(input.to_owned());
    }
    let channel = context.args.connect_server(&context.host).await?;
    match find_agent(&channel, input).await {
        Err(failure) if failure.code() == code::SPIFFE_ID_INVALID => Ok(input.to_owned()),
        found => Ok(spiffe_id_from_wire(&found?)),
    }
}

/// Returns true if the filter is absent, or needs no lookup.
fn is_whole_id(input: &str) -> bool {
    input.is_empty() || input.contains("://") && !input.contains('…')
}

pub fn note_full_scan() {
    print_note("this server has no search index yet, so the entire log is scanned");
}
