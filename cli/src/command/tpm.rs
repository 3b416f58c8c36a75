//! `mintmark tpm`: enrols nodes by the hash of their TPM's endorsement key (EK).

#[cfg(feature = "daemons")]
mod ek;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::short_ids::{is_partial_id, matches_partial_id, resolve_unique_id};
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::pagination::fetch_all;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::node::v1 as wire;
use mintmark_proto::mintmark::node::v1::nodes_client::NodesClient;
use tonic::transport::Channel;

/// Subcommands of `mintmark tpm`.
#[derive(Debug, Subcommand)]
pub enum TpmCommand {
    /// Print the hash of this machine's TPM endorsement key.
    #[command(after_help = "\
This works without a cluster and does not modify the TPM.

Examples:
  mintmark tpm ek
  mintmark tpm ek --key-type ec-p256")]
    #[cfg(feature = "daemons")]
    Ek(ek::EkArgs),
    /// Print the hash of this machine's TPM endorsement key.
    #[cfg(not(feature = "daemons"))]
    Ek(crate::without_daemons::DaemonCommand),
    /// Enrol TPMs, so that their machines can join without a token.
    #[command(after_help = "\
The servers' configuration must contain `[attestation.tpm]`. A file lists one machine per line: its hash, optionally
followed by a name. The whole file is enrolled atomically, with a single approval.

Examples:
  mintmark tpm create HASH --name db-1
  mintmark tpm create --file machines.txt")]
    Create(CreateArgs),
    /// List enrolled TPMs.
    #[command(after_help = "Example:\n  mintmark tpm list")]
    List,
    /// Show an enrolled TPM.
    #[command(after_help = "Example:\n  mintmark tpm show db-1")]
    Show {
        /// Enrolment to show: its hash, the first or last characters of the hash, or its name.
        #[arg(value_name = "HASH")]
        enrolment: String,
    },
    /// Delete an enrolment and evict the machine's agent.
    #[command(after_help = "Example:\n  mintmark tpm delete db-1")]
    Delete {
        /// Enrolment to delete: its hash, the first or last characters of the hash, or its name.
        #[arg(value_name = "HASH")]
        enrolment: String,
    },
}

/// Arguments of `mintmark tpm create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Hash that `mintmark tpm ek` printed on the machine.
    #[arg(required_unless_present = "file")]
    hash: Option<String>,
    /// Name of the machine or its group, which becomes the node selector tpm:name:NAME.
    #[arg(long)]
    name: Option<String>,
    /// File with up to 1,000 machines, or - for standard input.
    #[arg(short, long, conflicts_with_all = ["hash", "name"])]
    file: Option<PathBuf>,
}

impl CreateArgs {
    fn enrolments(self, context: &Context) -> Result<Vec<wire::TpmEnrolment>, Failure> {
        let parsed = match &self.file {
            Some(path) => parse_file(&context.read_text(path)?),
            None => parse_hash(&self.hash.unwrap_or_default()).map(|ek_sha256| {
                let name = self.name.unwrap_or_default();
                vec![wire::TpmEnrolment { ek_sha256, name }]
            }),
        };
        parsed.map_err(|reason| {
            Failure::new(code::TPM_INPUT_INVALID, "no TPM was enrolled")
                .with_reason(reason)
                .with_next_step(
                    "use the hash that `mintmark tpm ek` prints on each machine; a file has one hash and an optional \
                     name per line",
                )
        })
    }
}

fn parse_hash(text: &str) -> Result<Vec<u8>, String> {
    let hash = hex::decode(text.strip_prefix("sha256:").unwrap_or(text)).ok();
    hash.filter(|hash| hash.len() == 32).ok_or_else(|| {
        let start: String = text.chars().take(80).collect();
        format!("{start:?} is not a hash of 64 hexadecimal digits")
    })
}

/// Parses lines of `HASH [NAME]`, separated by spaces or a comma, with `#` comments.
fn parse_file(text: &str) -> Result<Vec<wire::TpmEnrolment>, String> {
    let mut enrolments = Vec::new();
    let mut line_of_hash = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.split('#').next().unwrap_or_default();
        // Concatenated files can have byte order marks at the start of a line.
        let words = line.split(|c: char| c.is_whitespace() || matches!(c, ',' | '\u{feff}'));
        let (hash, name) = match words.filter(|word| !word.is_empty()).collect::<Vec<_>>()[..] {
            [] => continue,
            [hash] => (hash, ""),
            [hash, name] => (hash, name),
            _ => {
                return Err(format!(
                    "line {number} has extra text after the hash and name"
                ));
            }
        };
        let ek_sha256 = parse_hash(hash).map_err(|reason| format!("line {number}: {reason}"))?;
        // A duplicate key indicates a cloned virtual TPM. The two machines would keep replacing each other's agent.
        if let Some(first) = line_of_hash.insert(ek_sha256.clone(), number) {
            return Err(format!("lines {first} and {number} have the same hash"));
        }
        let name = name.to_owned();
        enrolments.push(wire::TpmEnrolment { ek_sha256, name });
    }
    if enrolments.is_empty() {
        Err("the file contains no hashes".to_owned())
    } else {
        Ok(enrolments)
    }
}

fn describe(enrolment: &wire::TpmEnrolmentInfo) -> Record {
    let created = Timestamp::from_unix_millis(enrolment.created_at_ms).floor_to_second();
    let state = match (enrolment.banned, enrolment.joined) {
        (true, _) => "banned",
        (false, true) => "joined",
        (false, false) => "enrolled",
    };
    record! {
        "ek_sha256": hex::encode(&enrolment.ek_sha256) => column("EK HASH"), label("EK hash");
        "name": enrolment.name => column("NAME"), label("name"), or("-");
        "state": state => column("STATE"), label("state");
        "agent_id": enrolment.agent_id => wide("AGENT"), label("agent");
        "created_at": created.unix_secs() => wide("CREATED"), label("created"), text(created.to_string());
    }
}

async fn list(client: &mut NodesClient<Channel>) -> Result<Vec<wire::TpmEnrolmentInfo>, Failure> {
    fetch_all(async |page_token| {
        let call = client.list_tpm_enrolments(wire::ListTpmEnrolmentsRequest {
            page_size: 0,
            page_token,
        });
        let page = send_request("list the enrolled TPMs", call).await?;
        Ok((page.enrolments, page.next_page_token))
    })
    .await
}

/// Resolves `input` to the hash of exactly one enrolment.
async fn resolve(client: &mut NodesClient<Channel>, input: &str) -> Result<Vec<u8>, Failure> {
    if let Ok(hash) = parse_hash(input) {
        return Ok(hash);
    }
    let enrolments = list(client).await?;
    let hashes = enrolments.iter().filter_map(|one| {
        let hash = hex::encode(&one.ek_sha256);
        let is_named = !input.is_empty() && one.name == input;
        (is_named || is_partial_id(input) && matches_partial_id(&hash, input)).then_some(hash)
    });
    let hashes: Vec<String> = hashes.collect();
    let candidates: Vec<&str> = hashes.iter().map(String::as_str).collect();
    parse_hash(&resolve_unique_id(input, &candidates)?).map_err(|_| {
        let message = format!("no enrolled TPM has the name or hash {input:?}");
        Failure::new(code::TPM_NOT_FOUND, message)
            .with_next_step("find it with `mintmark tpm list`")
    })
}

async fn connect(context: &Context) -> Result<NodesClient<Channel>, Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    Ok(NodesClient::new(channel))
}

pub async fn run(command: TpmCommand, context: &Context) -> Result<(), Failure> {
    let output = context.output;
    match command {
        #[cfg(feature = "daemons")]
        TpmCommand::Ek(args) => ek::run(args, context).await,
        #[cfg(not(feature = "daemons"))]
        TpmCommand::Ek(args) => Err(args.refuse("tpm ek")),
        TpmCommand::Create(args) => {
            let enrolments = args.enrolments(context)?;
            let request = wire::CreateTpmEnrolmentsRequest { enrolments };
            let mut client = connect(context).await?;
            let call = async |request| client.create_tpm_enrolments(request).await;
            let created = send_with_approval(context, "enrol the TPMs", request, call).await?;
            output.print_records(created.enrolments.iter().map(describe), "enrolled TPMs")
        }
        TpmCommand::List => {
            let enrolments = list(&mut connect(context).await?).await?;
            output.print_records(enrolments.iter().map(describe), "enrolled TPMs")
        }
        TpmCommand::Show { enrolment } => {
            let mut client = connect(context).await?;
            let ek_sha256 = resolve(&mut client, &enrolment).await?;
            let request = client.get_tpm_enrolment(wire::GetTpmEnrolmentRequest { ek_sha256 });
            let found = send_request("show the enrolment", request).await?;
            output.print_record(&describe(&found))
        }
        TpmCommand::Delete { enrolment } => {
            let mut client = connect(context).await?;
            let ek_sha256 = resolve(&mut client, &enrolment).await?;
            let hash = hex::encode(&ek_sha256);
            let request = wire::DeleteTpmEnrolmentRequest { ek_sha256 };
            let call = async |request| client.delete_tpm_enrolment(request).await;
            let deleted =
                send_with_approval(context, "delete the enrolment", request, call).await?;
            output.print_record(&record! {
                "deleted": hash => label("deleted");
                "evicted": deleted.evicted_agent_id => omit_empty, label("evicted"), or("-");
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_have_comments_commas_and_any_line_ending() {
        let [a, b, c] = ["aa", "BB", "cc"].map(|byte| byte.repeat(32));
        let text = format!("# rack 1\r\n{a}  db-1 # first\r\n\r\n\u{feff}{b},db-2\nsha256:{c}");
        let parsed = parse_file(&text).unwrap().into_iter();
        let parsed: Vec<_> = parsed.map(|one| (one.ek_sha256, one.name)).collect();
        let expected = [(0xaa, "db-1"), (0xbb, "db-2"), (0xcc, "")];
        let expected = expected.map(|(byte, name)| (vec![byte; 32], name.to_owned()));
        assert_eq!(parsed, expected);
    }

    #[test]
    fn a_mistake_in_a_file_is_reported_with_its_line() {
        let hash = "aa".repeat(32);
        for (text, expected) in [
            (format!("{hash}\ndb-1 {hash}"), "line 2: \"db-1\""),
            (format!("{hash}aa"), "line 1: "),
            (format!("{hash} db 1"), "line 1 has extra"),
            (format!("{hash} a\n\n{hash} b"), "lines 1 and 3"),
            ("# nothing".to_owned(), "no hash"),
        ] {
            let reason = parse_file(&text).unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
