//! `mintmark cluster witnesses`: shows and changes the witnesses of the audit log. Only settings given as flags are
//! changed.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::{Seconds, format_duration};
use mintmark_cli_common::record;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_client::time_format::format_optional_unix_millis;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::state::v1::{WitnessMode, WitnessReport};
use tonic::transport::Channel;

/// Flags for the settings to change.
#[derive(Debug, Args)]
pub struct WitnessesArgs {
    /// C2SP tlog-policy file that lists the witnesses, their URLs and the required quorum.
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// Action to take when the witness quorum is unavailable for too long (default with --policy: observe).
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// How long the witness quorum may be unavailable before --mode takes effect (initially 10m).
    #[arg(long = "timeout", alias = "limit", value_name = "DURATION")]
    limit: Option<Seconds>,
    /// In strict mode, how long SVIDs are still renewed after the timeout (initially 24h).
    #[arg(long, value_name = "DURATION")]
    grace: Option<Seconds>,
}

/// The action to take when the witness quorum is unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Do not request cosignatures.
    Off,
    /// Raise an alert, and report the problem in the log and in `mintmark doctor`.
    Observe,
    /// Report the problem, and stop issuing new identities.
    Strict,
}

impl From<Mode> for WitnessMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Off => Self::Off,
            Mode::Observe => Self::Observe,
            Mode::Strict => Self::Strict,
        }
    }
}

fn duration(seconds: u64) -> String {
    format_duration(Duration::from_secs(seconds))
}

fn cosigned(size: u64, at_ms: i64) -> String {
    match format_optional_unix_millis(at_ms) {
        Some(at) => format!("cosigned {size} leaves at {at}"),
        None => "has not cosigned yet".to_owned(),
    }
}

fn witness_line(witness: &WitnessReport) -> String {
    let last = cosigned(witness.size, witness.cosigned_at_ms);
    match witness.problem.as_str() {
        "" => format!("{}: {last}", witness.name),
        problem => format!("{}: {last}; now {problem}", witness.name),
    }
}

fn print(found: wire::Witnesses, context: &Context) -> Result<(), Failure> {
    let settings = found.settings.unwrap_or_default();
    let (limit, grace) = (
        duration(settings.limit_seconds),
        duration(settings.grace_seconds),
    );
    let (mode, effect) = match settings.mode() {
        WitnessMode::Off => ("off", "no witnesses are contacted".to_owned()),
        WitnessMode::Observe => (
            "observe",
            format!("operators are alerted if there is no quorum for {limit}"),
        ),
        WitnessMode::Strict => (
            "strict",
            format!(
                "after {limit} without a quorum, new identities are refused; {grace} later, renewals are refused \
                 too"
            ),
        ),
    };
    let is_on = settings.mode() != WitnessMode::Off;
    let quorum_at = format_optional_unix_millis(found.quorum_at_ms);
    let quorum = match &quorum_at {
        Some(at) if found.is_late => format!(
            "missing since {at}, for {}",
            duration(found.missing_seconds)
        ),
        _ => cosigned(found.quorum_size, found.quorum_at_ms),
    };
    let witnesses = found.witnesses.iter().map(|witness| {
        record! {
            "name": witness.name;
            "cosigned_at": format_optional_unix_millis(witness.cosigned_at_ms) => optional;
            "size": witness.size;
            "problem": witness.problem;
        }
    });
    context.output.print_record(&record! {
        "mode": mode => label("mode"), text(format!("{mode}: {effect}"));
        _: is_on.then_some(quorum) => optional_label("quorum");
        _: is_on.then(|| Vec::from_iter(found.witnesses.iter().map(witness_line))) => optional_label("witnesses");
        "limit": settings.limit_seconds;
        "grace": settings.grace_seconds;
        "log_vkey": found.log_vkey => label("key of the log");
        "policy": String::from_utf8_lossy(&settings.policy);
        "quorum_at": quorum_at => optional;
        "quorum_size": found.quorum_size;
        "missing_for": found.missing_seconds;
        "is_late": found.is_late;
        "witnesses": Vec::from_iter(witnesses);
    })?;
    if !is_on && !context.output.is_machine_readable() {
        print_note("Witnesses need the log's public key. To enable them, use --policy FILE");
    }
    Ok(())
}

/// Runs `mintmark cluster witnesses`.
pub async fn run(
    client: &mut ClusterClient<Channel>,
    args: WitnessesArgs,
    context: &Context,
) -> Result<(), Failure> {
    let policy = args.policy.as_deref().map(|path| context.read(path));
    let asked = wire::ChangeWitnessesRequest {
        mode: args.mode.map(|mode| WitnessMode::from(mode).into()),
        policy: policy.transpose()?,
        limit_seconds: args.limit.map(|limit| limit.0.into()),
        grace_seconds: args.grace.map(|grace| grace.0.into()),
    };
    let operation = match asked == wire::ChangeWitnessesRequest::default() {
        true => "get the witness status",
        false => "update the witnesses",
    };
    let call = async |asked| client.change_witnesses(asked).await;
    let answer = send_with_approval(context, operation, asked, call).await;
    let answer = answer.map_err(|failure| match failure.exit() {
        Exit::Usage => failure.with_next_step(
            "see `mintmark help guides/audit` for an example policy; `mintmark witness run` prints a witness's policy \
             line",
        ),
        _ => failure,
    })?;
    print(answer.witnesses.unwrap_or_default(), context)
}
