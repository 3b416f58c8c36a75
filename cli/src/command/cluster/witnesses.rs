//! `mintmark cluster witnesses`: shows and changes the witnesses of the audit log. Only settings given as flags are
//! changed.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_client::time_format::format_optional_unix_millis;
use mintmark_identity::validity::DurationText;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::state::v1::{WitnessMode, WitnessReport};
use serde::Serialize;
use tonic::transport::Channel;

/// What is to change.
#[derive(Debug, Args)]
pub struct WitnessesArgs {
    /// File that names the witnesses and how many of them are needed (C2SP tlog-policy), with a URL for each.
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// What happens when too few witnesses have cosigned the log for too long (default with --policy: observe).
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// How long a quorum may be missing: 10m unless you change it.
    #[arg(long, value_name = "DURATION")]
    limit: Option<Seconds>,
    /// Mode strict: how much longer SVIDs are still renewed. 24h unless you change it.
    #[arg(long, value_name = "DURATION")]
    grace: Option<Seconds>,
}

/// What a missing quorum leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// No witness is asked.
    Off,
    /// Operators are told: by an alert, the log and `mintmark doctor`.
    Observe,
    /// The same, and new identities are refused.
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

/// The machine-readable witness status, with durations in seconds.
#[derive(Debug, Serialize)]
struct WitnessesDocument {
    mode: &'static str,
    limit: u64,
    grace: u64,
    /// The log's public key, which witness operators need.
    log_vkey: String,
    policy: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    quorum_at: Option<String>,
    quorum_size: u64,
    missing_for: u64,
    is_late: bool,
    witnesses: Vec<WitnessDocument>,
}

#[derive(Debug, Serialize)]
struct WitnessDocument {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cosigned_at: Option<String>,
    size: u64,
    /// Why it has not cosigned the last checkpoint; empty if it has.
    problem: String,
}

impl From<WitnessReport> for WitnessDocument {
    fn from(report: WitnessReport) -> Self {
        Self {
            cosigned_at: format_optional_unix_millis(report.cosigned_at_ms),
            name: report.name,
            size: report.size,
            problem: report.problem,
        }
    }
}

impl WitnessDocument {
    fn line(&self) -> String {
        let last = match &self.cosigned_at {
            Some(at) => format!("cosigned {} leaves at {at}", self.size),
            None => "has not cosigned yet".to_owned(),
        };
        match self.problem.as_str() {
            "" => format!("{}: {last}", self.name),
            problem => format!("{}: {last}; now {problem}", self.name),
        }
    }
}

fn duration(seconds: u64) -> String {
    DurationText(Duration::from_secs(seconds)).to_string()
}

impl From<wire::Witnesses> for WitnessesDocument {
    fn from(found: wire::Witnesses) -> Self {
        let settings = found.settings.unwrap_or_default();
        Self {
            mode: match settings.mode() {
                WitnessMode::Off => "off",
                WitnessMode::Observe => "observe",
                WitnessMode::Strict => "strict",
            },
            limit: settings.limit_seconds,
            grace: settings.grace_seconds,
            log_vkey: found.log_vkey,
            policy: String::from_utf8_lossy(&settings.policy).into_owned(),
            quorum_at: format_optional_unix_millis(found.quorum_at_ms),
            quorum_size: found.quorum_size,
            missing_for: found.missing_seconds,
            is_late: found.is_late,
            witnesses: found.witnesses.into_iter().map(Into::into).collect(),
        }
    }
}

impl WitnessesDocument {
    fn mode_line(&self) -> String {
        let (limit, grace) = (duration(self.limit), duration(self.grace));
        match self.mode {
            "strict" => format!(
                "strict: without a quorum for {limit}, new identities are refused; {grace} later, renewals too"
            ),
            "observe" => format!("observe: operators are told when there is no quorum for {limit}"),
            _ => "off: no witness is asked".to_owned(),
        }
    }

    fn quorum_line(&self) -> String {
        match &self.quorum_at {
            Some(at) if self.is_late => {
                format!("missing since {at}, for {}", duration(self.missing_for))
            }
            Some(at) => format!("cosigned {} leaves at {at}", self.quorum_size),
            None => "has not cosigned yet".to_owned(),
        }
    }

    fn report(&self, context: &Context) -> Result<(), Failure> {
        let witnesses: Vec<_> = self.witnesses.iter().map(WitnessDocument::line).collect();
        let mut fields = vec![("mode", self.mode_line())];
        if self.mode != "off" {
            fields.push(("quorum", self.quorum_line()));
            fields.push(("witnesses", witnesses.join("\n")));
        }
        fields.push(("key of the log", self.log_vkey.clone()));
        context.output.print_item(self, &fields)?;
        if self.mode == "off" && !context.output.is_machine_readable() {
            print_note("Witnesses need the key of the log. To have them asked: --policy FILE");
        }
        Ok(())
    }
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
        true => "read the state of the witnesses",
        false => "change the witnesses",
    };
    let call = async |asked| client.change_witnesses(asked).await;
    let answer = send_with_approval(context, operation, asked, call).await;
    let answer = answer.map_err(|failure| match failure.exit() {
        Exit::Usage => failure.with_next_step(
            "docs/guides/audit.md shows a policy; `mintmark witness run` prints the line of a witness",
        ),
        _ => failure,
    })?;
    WitnessesDocument::from(answer.witnesses.unwrap_or_default()).report(context)
}
