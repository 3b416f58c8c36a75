//! `mintmark incident`: tracks the deadlines, notes and evidence of an incident.
//!
//! The cluster only keeps the records; operators must notify regulators and affected people themselves. The rules are
//! in `state::incidents`, and the evidence format is in `super::audit`.

mod document;

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::resource;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::time_format::format_unix_millis;
use mintmark_governance::incident::NotificationDuty;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::compliance::v1 as wire;
use mintmark_proto::mintmark::compliance::v1::compliance_client::ComplianceClient;
use mintmark_proto::mintmark::state::v1::{Incident, IncidentDuty};
use mintmark_reports::LogProver;
use mintmark_runtime::config::DurationText;
use mintmark_verifier::evidence::INCIDENT_REPORT_KIND;
use prost::Message as _;
use tonic::transport::Channel;

use self::document::describe;
use super::audit::{IncidentExport, export_incident};

/// Default length of the period before detection that is included in the evidence.
const EVIDENCE_LOOKBACK: Duration = Duration::from_hours(24);

/// Subcommands of `mintmark incident`.
#[derive(Debug, Subcommand)]
pub enum IncidentCommand {
    /// Open an incident. Notification deadlines are calculated from the time of detection.
    #[command(after_help = "\
Duties:
  gdpr      notify the data protection authority within 72 hours (Article 33)
  hipaa     notify affected individuals within 60 days (45 CFR 164.404)
  cndp      notify the Moroccan authority within 72 hours (voluntary)
  contract  notify customers within the time given by --contract
  none      no legal deadline applies

Examples:
  mintmark incident create 'API key of the build server leaked' --aware 09:40
  mintmark incident create 'Laptop of an admin stolen' --duty gdpr --duty hipaa --contract 24h
  mintmark incident create 'Test key committed to a repository' --duty none

The text is stored unencrypted, so do not include personal names. Metrics show the deadlines, and an alert warns of them.")]
    #[command(name = "create", alias = "open")]
    Open(OpenArgs),
    /// Add a note to an incident, or mark a notification duty as done.
    #[command(after_help = "\
Examples:
  mintmark incident note 3 'Key revoked, no use of it in the log'
  mintmark incident note 3 'Sent to the authority, reference 2027-114' --done gdpr
  mintmark incident note 3 'No personal data affected, no notification required' --done gdpr")]
    Note {
        /// Incident number.
        #[arg(value_name = "NUMBER")]
        number: u64,
        /// One-line note. Do not include personal names.
        #[arg(value_name = "TEXT")]
        text: String,
        /// Mark this notification duty as done.
        #[arg(long, value_name = "DUTY")]
        done: Option<DutyArg>,
    },
    /// List incidents with their next deadline.
    #[command(after_help = "Example:\n  mintmark incident list")]
    List,
    /// Show an incident with its deadlines and notes.
    #[command(after_help = "Example:\n  mintmark incident show 3")]
    Show {
        /// Incident number.
        #[arg(value_name = "NUMBER")]
        number: u64,
    },
    /// Close an incident. Its open deadlines remain until they are marked as done.
    #[command(after_help = "Example:\n  mintmark incident close 3 'Key revoked and replaced'")]
    Close {
        /// Incident number.
        #[arg(value_name = "NUMBER")]
        number: u64,
        /// One-line summary of the resolution.
        #[arg(value_name = "TEXT", default_value = "")]
        text: String,
    },
    /// Export an incident to an archive, with the audit events and proofs for the incident period.
    #[command(after_help = "\
Examples:
  mintmark incident export 3 incident-3.tar
  mintmark incident export 3 incident-3.tar --since 2027-01-01

Verify the archive on any machine with `mintmark audit verify FILE --vkey KEY`.")]
    Export(ExportArgs),
}

#[derive(Debug, Args)]
pub struct OpenArgs {
    /// One-line description of the incident.
    #[arg(value_name = "TEXT")]
    text: String,
    /// Time of detection in UTC, such as 09:40, 2h (ago) or 2027-01-31T09:40:00Z (default: now).
    #[arg(long, value_name = "TIME")]
    aware: Option<DetectionTime>,
    /// Applicable notification requirement. Can be repeated (default: gdpr).
    #[arg(long = "duty", value_name = "DUTY")]
    duties: Vec<DutyChoice>,
    /// Contractual deadline for notifying customers.
    #[arg(long, value_name = "DURATION")]
    contract: Option<DurationText>,
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Incident number.
    #[arg(value_name = "NUMBER")]
    number: u64,
    /// Output file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Export events since this time (default: one day before detection).
    #[arg(long, value_name = "TIME")]
    since: Option<DateOrAge>,
    /// Server configuration file to include, with secrets redacted.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// A notification duty. Each duty has its own deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DutyArg {
    Gdpr,
    Hipaa,
    Cndp,
    Contract,
}

impl From<DutyArg> for NotificationDuty {
    fn from(duty: DutyArg) -> Self {
        match duty {
            DutyArg::Gdpr => Self::Gdpr,
            DutyArg::Hipaa => Self::Hipaa,
            DutyArg::Cndp => Self::Cndp,
            DutyArg::Contract => Self::Contract,
        }
    }
}

/// A value of `--duty`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum DutyChoice {
    Gdpr,
    Hipaa,
    Cndp,
    #[value(hide = true)]
    Contract,
    None,
}

impl DutyChoice {
    const fn duty(self) -> Option<NotificationDuty> {
        match self {
            Self::Gdpr => Some(NotificationDuty::Gdpr),
            Self::Hipaa => Some(NotificationDuty::Hipaa),
            Self::Cndp => Some(NotificationDuty::Cndp),
            Self::Contract => Some(NotificationDuty::Contract),
            Self::None => None,
        }
    }
}

/// The time at which an incident was detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DetectionTime {
    /// The most recent occurrence of this time of day.
    SecondsAfterMidnight(i64),
    DateOrAge(DateOrAge),
}

impl FromStr for DetectionTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let clock = text.split_once(':').filter(|(hours, _)| hours.len() <= 2);
        let Some((hours, minutes)) = clock else {
            return text.parse().map(Self::DateOrAge);
        };
        match (hours.parse::<i64>(), minutes.parse::<i64>()) {
            (Ok(hours @ 0..24), Ok(minutes @ 0..60)) if minutes_have_two_digits(text) => {
                let minutes = hours.saturating_mul(60).saturating_add(minutes);
                Ok(Self::SecondsAfterMidnight(minutes.saturating_mul(60)))
            }
            _ => Err("expected a time such as 09:40, 2h or 2027-01-31T09:40:00Z".to_owned()),
        }
    }
}

fn minutes_have_two_digits(text: &str) -> bool {
    text.rsplit(':').next().is_some_and(|last| last.len() == 2)
}

impl DetectionTime {
    fn resolve(self, now: Timestamp) -> Timestamp {
        const DAY: i64 = 86_400;
        let seconds = match self {
            Self::SecondsAfterMidnight(seconds) => seconds,
            Self::DateOrAge(time) => return time.resolve(now),
        };
        let midnight = now.unix_secs().div_euclid(DAY).saturating_mul(DAY);
        let today = midnight.saturating_add(seconds);
        if today > now.unix_secs() {
            Timestamp::from_unix_secs(today.saturating_sub(DAY))
        } else {
            Timestamp::from_unix_secs(today)
        }
    }
}

pub async fn run(command: IncidentCommand, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client =
        ComplianceClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let now = context.now();
    let changed = match command {
        IncidentCommand::Open(args) => {
            let has_default_duty = args.duties.is_empty();
            let incident = Some(args.incident(now)?);
            let asked = wire::OpenIncidentRequest { incident };
            let opened = send_request("open the incident", client.open_incident(asked)).await?;
            if has_default_duty {
                print_note(
                    "The GDPR deadline applies by default. Use `--duty none` to open an incident without a legal deadline.",
                );
            }
            opened
        }
        IncidentCommand::Note { number, text, done } => {
            let done = done.map(NotificationDuty::from);
            let asked = wire::ChangeIncidentRequest {
                number,
                note: text,
                done_duty: done.map_or_else(String::new, |duty| duty.name().to_owned()),
                close: false,
            };
            let noted = send_request("add the note", client.change_incident(asked)).await;
            noted.map_err(|failure| explain_closed(failure, done.is_some()))?
        }
        IncidentCommand::Close { number, text } => {
            let asked = wire::ChangeIncidentRequest {
                number,
                note: text,
                done_duty: String::new(),
                close: true,
            };
            let closed = send_request("close the incident", client.change_incident(asked)).await?;
            warn_of_open_duties(&closed, now);
            closed
        }
        IncidentCommand::Show { number } => find(&mut client, number).await?,
        IncidentCommand::List => {
            let asked = client.list_incidents(wire::ListIncidentsRequest { number: 0 });
            let listed = send_request("list incidents", asked).await?.incidents;
            let records = listed.iter().map(|one| describe(one, now));
            return context.output.print_records(records, "incidents");
        }
        IncidentCommand::Export(args) => {
            let incident = find(&mut client, args.number).await?;
            return export(args, &incident, &channel, context).await;
        }
    };
    resource::print_one(describe(&changed, now), context).await
}

fn warn_of_open_duties(incident: &Incident, now: Timestamp) {
    for duty in incident.duties.iter().filter(|duty| duty.done_at_ms == 0) {
        let (number, name) = (incident.number, &duty.name);
        let is_overdue = duty.due_at_ms < now.unix_millis();
        print_note(&format!(
            "warning: incident {number} is closed, but its {name} notification {} due at {}. The deadline stays in \
             `mintmark incident list` until you run `mintmark incident note {number} TEXT --done {name}`",
            if is_overdue { "was" } else { "is" },
            format_unix_millis(duty.due_at_ms),
        ));
    }
}

/// A note that completes no duty conflicts only with a closed incident.
fn explain_closed(failure: Failure, completes_duty: bool) -> Failure {
    if completes_duty || failure.daemon_code() != Some(code::CONFLICT) {
        return failure;
    }
    failure.with_reason("a closed incident accepts only a note with --done")
}

impl OpenArgs {
    fn incident(self, now: Timestamp) -> Result<Incident, Failure> {
        let aware_at = self.aware.map_or(now, |time| time.resolve(now));
        let choices = self.duties.iter();
        let mut kinds: Vec<_> = choices.filter_map(|choice| choice.duty()).collect();
        if self.duties.is_empty() {
            kinds.push(NotificationDuty::Gdpr);
        }
        if let (true, Some(other)) = (self.duties.contains(&DutyChoice::None), kinds.first()) {
            let what = format!("`--duty none` conflicts with `--duty {}`", other.name());
            return Err(Failure::new(code::DUTIES_CONFLICT, what));
        }
        if kinds.contains(&NotificationDuty::Contract) && self.contract.is_none() {
            let what = "the `contract` duty requires a deadline";
            return Err(Failure::new(code::INCIDENT_TIME_INVALID, what)
                .with_next_step("add one, for example `--contract 24h`"));
        }
        kinds.extend(self.contract.map(|_| NotificationDuty::Contract));
        kinds.sort_unstable();
        kinds.dedup();
        let duty = |kind: NotificationDuty| {
            let period = kind
                .notification_period()
                .or(self.contract.map(|time| time.0));
            IncidentDuty {
                name: kind.name().to_owned(),
                due_at_ms: aware_at
                    .saturating_add(period.unwrap_or_default())
                    .unix_millis(),
                done_at_ms: 0,
            }
        };
        if aware_at > now {
            let what = format!("the detection time {aware_at} is in the future");
            return Err(Failure::new(code::INCIDENT_TIME_INVALID, what));
        }
        Ok(Incident {
            text: self.text,
            aware_at_ms: aware_at.unix_millis(),
            duties: kinds.into_iter().map(duty).collect(),
            ..Incident::default()
        })
    }
}

async fn find(client: &mut ComplianceClient<Channel>, number: u64) -> Result<Incident, Failure> {
    let asked = client.list_incidents(wire::ListIncidentsRequest { number });
    let found = send_request("read the incident", asked).await?.incidents;
    let found = found.into_iter().find(|one| one.number == number);
    found.ok_or_else(|| {
        let what = format!("incident {number} not found");
        Failure::new(code::INCIDENT_NOT_FOUND, what)
    })
}

/// Exports the evidence. The incident document's hash is first recorded in the audit log, so that the document can also
/// be verified.
async fn export(
    args: ExportArgs,
    incident: &Incident,
    channel: &Channel,
    context: &Context,
) -> Result<(), Failure> {
    let now = context.now();
    let aware_at = Timestamp::from_unix_millis(incident.aware_at_ms);
    let since = args
        .since
        .map_or(aware_at.saturating_sub(EVIDENCE_LOOKBACK), |since| {
            since.resolve(now)
        });
    let document = describe(incident, now);
    let text = serde_json::to_string_pretty(&document).map_err(|error| {
        Failure::new(code::ENCODING_FAILED, "cannot write the incident").with_cause(&error)
    })?;
    let mut prover = LogProver::connect(channel).await?;
    let recorded = prover.record_report(INCIDENT_REPORT_KIND, &text).await?;
    let recorded_at = Leaf::decode(recorded.extra.as_slice()).map_or(0, |leaf| leaf.time_ms);
    // The server's clock may be ahead.
    let after = Timestamp::from_unix_millis(recorded_at.saturating_add(1));
    let evidence = IncidentExport {
        output_path: args.file,
        since,
        until: context.now().max(after),
        config_path: args.config,
        incident_document: text.into_bytes(),
    };
    export_incident(evidence, context).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_time_of_day_is_the_last_one_that_has_passed() {
        let now: Timestamp = "2027-01-31T10:00:00Z".parse().unwrap();
        for (text, expected) in [
            ("09:40", "2027-01-31T09:40:00Z"),
            ("9:40", "2027-01-31T09:40:00Z"),
            ("10:00", "2027-01-31T10:00:00Z"),
            ("23:59", "2027-01-30T23:59:00Z"),
            ("2h", "2027-01-31T08:00:00Z"),
            ("2027-01-30T01:02:03Z", "2027-01-30T01:02:03Z"),
        ] {
            let time: DetectionTime = text.parse().unwrap();
            assert_eq!(time.resolve(now).to_string(), expected, "{text}");
        }
        for wrong in ["24:00", "9:4", "09:60", "soon", "-1:00"] {
            assert!(wrong.parse::<DetectionTime>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn nobody_notices_an_incident_in_the_future_and_a_contract_has_a_time() {
        let now = Timestamp::from_unix_secs(1_000_000);
        let refused = |aware: Option<&str>, duties: Vec<DutyChoice>| {
            let args = OpenArgs {
                text: "a".to_owned(),
                aware: aware.map(|time| time.parse().unwrap()),
                duties,
                contract: None,
            };
            args.incident(now).unwrap_err().to_string()
        };
        for failure in [
            refused(Some("2027-01-31"), vec![]),
            refused(None, vec![DutyChoice::Contract]),
        ] {
            assert!(failure.contains("MM-3682"), "{failure}");
        }
        let failure = refused(None, vec![DutyChoice::None, DutyChoice::Hipaa]);
        assert!(failure.contains("MM-3940"), "{failure}");
    }

    #[test]
    fn each_duty_has_its_deadline_from_when_somebody_noticed() {
        let now = Timestamp::from_unix_secs(1_000_000);
        let open = |duties: Vec<DutyChoice>, contract: Option<&str>| {
            let args = OpenArgs {
                text: "a".to_owned(),
                aware: Some("1h".parse().unwrap()),
                duties,
                contract: contract.map(|text| text.parse().unwrap()),
            };
            let incident = args.incident(now).unwrap();
            let duties = incident.duties.into_iter();
            let hours = |duty: IncidentDuty| (duty.due_at_ms - incident.aware_at_ms) / 3_600_000;
            duties
                .map(|duty| (duty.name.clone(), hours(duty)))
                .collect::<Vec<_>>()
        };
        assert_eq!(open(vec![], None), [("gdpr".to_owned(), 72)]);
        assert!(open(vec![DutyChoice::None], None).is_empty());
        let contract = [("contract".to_owned(), 24)];
        assert_eq!(open(vec![DutyChoice::None], Some("24h")), contract);
        let all = [
            ("gdpr".to_owned(), 72),
            ("hipaa".to_owned(), 1_440),
            ("contract".to_owned(), 24),
        ];
        assert_eq!(
            open(
                vec![DutyChoice::Hipaa, DutyChoice::Gdpr, DutyChoice::Gdpr],
                Some("24h")
            ),
            all
        );
    }
}
