//! `mintmark audit`: reads and verifies the log of issuances, denials and changes.

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::names::Names;
use mintmark_cli_common::output::wait_until_output_closed;
use mintmark_cli_common::resource;
use mintmark_client::consistency::{Consistency, ConsistencyArgs};
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_verifier::dropped::{describe_drop, is_dropped};
use mintmark_verifier::leaf::read_streamed_leaves;
use mintmark_verifier::server::{Client, fetch_log_info};

mod copy;
mod detect;
mod export;
mod leaf;
mod log_args;
mod prove;
mod search;
mod verify;
mod who_held;

pub use export::{IncidentExport, export_incident};
pub use log_args::LogKeyArgs;
use log_args::connect;

/// Subcommands of `mintmark audit`.
#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// Print audit events, by default the most recent.
    #[command(after_help = "\
Examples:
  mintmark audit tail
  mintmark audit tail --limit 100                 the last 100 events
  mintmark audit tail --from 0 -o json > audit.jsonl
  mintmark audit tail --follow --from 1742        resume after event 1741")]
    Tail(TailArgs),
    /// Search audit events by identity, certificate, agent, entry, actor, action or time.
    #[command(after_help = "\
Examples:
  mintmark audit list --spiffe-id spiffe://example.org/web --since 24h
  mintmark audit list --serial 5ECB4887A28169D0A5C1
                                                  find the owner of a certificate
  mintmark audit list --agent spiffe://example.org/spire/agent/join_token/… -o json
  mintmark audit list --action 'entry.*' --since 2027-01-01
  mintmark audit list --changes --latest 10       the latest changes, and who made them
  mintmark audit list --denied --latest 10

An event must match all filters.")]
    List(search::ListArgs),
    /// Show which SVIDs of an identity were valid at a given time, and which agents held them.
    #[command(after_help = "\
Examples:
  mintmark audit who-held spiffe://example.org/web
  mintmark audit who-held spiffe://example.org/web --at 2027-01-31T18:00:00Z -o wide")]
    WhoHeld(who_held::WhoHeldArgs),
    /// Verify the audit log by recomputing its Merkle tree and checking the signed checkpoint.
    #[command(after_help = "\
Examples:
  mintmark audit verify
  mintmark audit verify --vkey 'example.org/audit/1+…' -o json
  mintmark audit verify --consistency local       the log of one server, even without a quorum

To verify a proof, a copy, an archive or exported evidence without contacting a server, pass the log's public key:
  mintmark audit verify svid.tlog-proof --svid svid.pem --vkey 'example.org/audit/1+…'
  mintmark audit verify ./log --vkey 'example.org/audit/1+…' --from 5000 --limit 100 --print
  mintmark audit verify https://audit.example.org/1 --vkey 'example.org/audit/1+…' \\
      --seen last-checkpoint
  mintmark audit verify s3://example-audit/production --vkey 'example.org/audit/1+…'

To also require cosignatures from witnesses, pass a policy:
  mintmark audit verify https://audit.example.org/1 --policy example.policy

The exit code is 8 if the log does not verify; the output identifies the invalid event or the missing witness.")]
    Verify(verify::VerifyArgs),
    /// Print an inclusion proof for an SVID that can be verified without access to the cluster.
    #[command(after_help = "\
Examples:
  mintmark audit prove svid.pem > svid.tlog-proof
  mintmark audit prove svid.pem --source ./log --vkey 'example.org/audit/1+…'
                                                  use a copy of the log that includes the events

The proof is in the C2SP tlog-proof format. It reveals only this SVID's event.")]
    Prove(prove::ProveArgs),
    /// Copy the log to a directory of static files for a web server. Run it again to update the copy.
    #[command(after_help = "\
Examples:
  mintmark audit copy /srv/www/log                hashes and checkpoint only; safe to publish
  mintmark audit copy ./log --leaves              include the events, which reveal identities
  mintmark audit copy ./log --source https://audit.example.org/1 \\
      --vkey 'example.org/audit/1+…'

The files use the C2SP tlog-tiles layout. All data is verified before it is written.")]
    Copy(copy::CopyArgs),
    /// Scan the log for suspicious activity, such as failed sign-ins, minted SVIDs and new admins.
    #[command(after_help = "\
Examples:
  mintmark audit detect --since 30d
  mintmark audit detect --since 30d --rules ./my-rules      add your own rules to the built-in ones
  mintmark audit detect --file audit.jsonl --rules rule.yaml

Rules use the Sigma format, which many SIEMs also support. The cluster's leader evaluates the same rules continuously.
The exit code is 8 if a rule with level high or critical matches.")]
    Detect(detect::DetectArgs),
    /// Export a time range of the log to a self-contained, verifiable archive.
    #[command(after_help = "\
Examples:
  mintmark audit export case-17.tar --since 2027-01-01 --until 2027-02-01
  mintmark audit export today.tar --since 24h

The archive contains the events in the time range, their inclusion proofs, the signed checkpoint, the trust bundle and the
server's configuration with secrets redacted. Verify it with `mintmark audit verify FILE --vkey KEY`.")]
    Export(export::ExportArgs),
    /// Show an audit event, with the values that it changed.
    #[command(after_help = "Example:\n  mintmark audit show 1742")]
    Show {
        /// Index of the event, from `mintmark audit list`.
        #[arg(value_name = "INDEX")]
        index: u64,
        #[command(flatten)]
        freshness: ConsistencyArgs,
    },
}

#[derive(Debug, Args)]
pub struct TailArgs {
    /// Index of the first event (default: print the most recent events).
    #[arg(long, value_name = "INDEX")]
    from: Option<u64>,
    /// Keep running and print new events as they are written.
    #[arg(short, long)]
    follow: bool,
    /// Maximum number of events to print: starting at --from if given, otherwise the most recent or, with --follow, the
    /// next.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Read consistency (default: linearizable, or local with --follow, which catches up anyway).
    #[arg(long, value_enum)]
    consistency: Option<Consistency>,
}

impl TailArgs {
    /// Builds the request for the range selected by the flags.
    fn range(&self) -> wire::TailRequest {
        let before_the_end = match self.limit {
            Some(_) if self.follow => 0,
            Some(limit) => limit,
            None => DEFAULT_TAIL_LEAVES,
        };
        wire::TailRequest {
            start: self.from.unwrap_or(before_the_end),
            from_end: self.from.is_none(),
            follow: self.follow,
            limit: self.limit.unwrap_or(0),
        }
    }

    fn freshness(&self) -> Consistency {
        let usual = if self.follow {
            Consistency::Local
        } else {
            Consistency::Linearizable
        };
        self.consistency.unwrap_or(usual)
    }
}

/// Number of events that `tail` prints by default.
const DEFAULT_TAIL_LEAVES: u64 = 20;

pub async fn run(command: AuditCommand, context: &Context) -> Result<(), Failure> {
    match command {
        AuditCommand::Tail(args) => {
            let client = connect(context).await?;
            tokio::select! {
                ended = tail(client, &args, context) => ended,
                left = wait_until_output_closed(), if args.follow => Err(left),
            }
        }
        AuditCommand::Show { index, freshness } => {
            show(index, freshness.consistency, context).await
        }
        AuditCommand::List(args) => search::run(connect(context).await?, &args, context).await,
        AuditCommand::WhoHeld(args) => who_held::run(connect(context).await?, &args, context).await,
        AuditCommand::Verify(args) => verify::run(args, context).await,
        AuditCommand::Prove(args) => prove::run(args, context).await,
        AuditCommand::Copy(args) => copy::run(args, context).await,
        AuditCommand::Export(args) => export::run(args, context).await,
        AuditCommand::Detect(args) => detect::run(&args, context).await,
    }
}

async fn show(index: u64, consistency: Consistency, context: &Context) -> Result<(), Failure> {
    let mut client = connect(context).await?;
    let range = wire::TailRequest {
        start: index,
        limit: 1,
        ..wire::TailRequest::default()
    };
    let stream = consistency.send_request("read the log", range, |request| client.tail(request));
    let not_found = || resource::not_found(&index.to_string(), "audit");
    // The index is the only input, so a usage error means that it was dropped or is past the end of the log.
    let past_the_end = |failure: Failure| match failure.exit() {
        Exit::Usage if is_dropped(&failure) => failure.with_exit(Exit::NotFound),
        Exit::Usage => not_found().with_reason(failure.reason()),
        _ => failure,
    };
    let message = stream.await.map_err(past_the_end)?.message().await;
    let message = message.map_err(|e| past_the_end(Failure::from_status("read the log", &e)))?;
    // The server skips events that the caller may not see.
    let message = message.filter(|message| message.first_index == index);
    match message.and_then(|message| read_streamed_leaves(&message).next()) {
        Some(leaf) => leaf::show_leaf(leaf?, context).await,
        None => Err(not_found()),
    }
}

async fn tail(mut client: Client, args: &TailArgs, context: &Context) -> Result<(), Failure> {
    let mut range = args.range();
    // 0 requests the whole log. Any other index resumes a stream, which must not skip events.
    if args.from == Some(0) {
        range.start = fetch_log_info(&client, args.freshness())
            .await?
            .first_available;
        if range.start > 0 {
            print_note(&format!("warning: {}", describe_drop(range.start)));
        }
    }
    let mut stream = args
        .freshness()
        .send_request("read the audit log", range, |request| client.tail(request))
        .await?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut names = Names::default();
    loop {
        let message = stream.message().await;
        let Some(message) = message.map_err(|e| Failure::from_status("read the audit log", &e))?
        else {
            return Ok(());
        };
        let leaves =
            read_streamed_leaves(&message).take(usize::try_from(left).unwrap_or(usize::MAX));
        let leaves: Vec<_> = leaves.collect::<Result<_, _>>()?;
        left = left.saturating_sub(leaves.len() as u64);
        leaf::print_leaves(leaves, &mut names, context).await?;
        if left == 0 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_counts_from_the_end_unless_it_is_told_where_to_begin() {
        let range = |from, follow, limit| {
            let args = TailArgs {
                from,
                follow,
                limit,
                consistency: None,
            };
            let range = args.range();
            (range.start, range.from_end, range.limit)
        };
        assert_eq!(range(None, false, None), (DEFAULT_TAIL_LEAVES, true, 0));
        assert_eq!(range(None, false, Some(3)), (3, true, 3));
        assert_eq!(range(None, false, Some(300)), (300, true, 300));
        assert_eq!(range(Some(7), false, Some(3)), (7, false, 3));
        assert_eq!(range(Some(0), true, None), (0, false, 0));
        assert_eq!(range(None, true, None), (DEFAULT_TAIL_LEAVES, true, 0));
        assert_eq!(range(None, true, Some(3)), (0, true, 3), "the next three");
    }
}
