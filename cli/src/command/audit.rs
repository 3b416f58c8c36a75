//! `mintmark audit`: reads and verifies the log of issuances, denials and changes.

use clap::{Args, Subcommand};
use mintmark_consensus::store::erased::{is_erased, is_lost_leaf_placeholder, stored_hash};
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_proto::mintmark::audit::v1::audit_client::AuditClient;
use mintmark_tlog::checkpoint::Checkpoint;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::tree::{Frontier, Hash};
use serde::Serialize;
use tonic::transport::Channel;

use crate::connect::{RESPONSE_BYTES_MAX, send_request};
use crate::consistency::{Consistency, ConsistencyArgs};
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::{OutputFormat, print_note, wait_until_output_closed};

mod archive;
mod copy;
mod detect;
mod evidence;
mod export;
pub mod leaf;
mod leaf_time;
mod log_args;
mod log_source;
mod logged_svid;
mod offline;
mod prove;
mod redacted_config;
mod search;
mod signed_log;
mod web_log;
mod who_held;
mod witness_quorum;

pub use export::{IncidentExport, export_incident};
pub use log_args::LogKeyArgs;
pub use offline::INCIDENT_REPORT_KIND;
pub use prove::prove_leaf;
pub use search::{CHANGE_ACTIONS, DateOrAge, parse_serial, read_leaves_between, search_leaves};
pub use signed_log::tampered_log_error;
use witness_quorum::{Cosigner, WitnessQuorum, cosigner_field};

/// Subcommands of `mintmark audit`.
#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// Print audit events, by default the most recent.
    #[command(after_help = "\
Examples:
  mintmark audit tail
  mintmark audit tail --limit 100                 the last hundred
  mintmark audit tail --from 0 -o json > audit.jsonl
  mintmark audit tail --follow --from 1742        resumes after leaf 1741")]
    Tail(TailArgs),
    /// Search audit events by identity, certificate, agent, entry, actor, action or time.
    #[command(after_help = "\
Examples:
  mintmark audit list --spiffe-id spiffe://example.org/web --since 24h
  mintmark audit list --serial 5ECB4887A28169D0A5C1
                                                  whose certificate is it?
  mintmark audit list --agent spiffe://example.org/spire/agent/join_token/… -o json
  mintmark audit list --action 'entry.*' --since 2027-01-01
  mintmark audit list --changes --latest 10       who changed something last?
  mintmark audit list --denied --latest 10

A leaf has to match all the flags that you give.")]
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

With a proof, a copy of the log or exported evidence, no server is asked. It takes the log's public key:
  mintmark audit verify svid.tlog-proof --svid svid.pem --vkey 'example.org/audit/1+…'
  mintmark audit verify ./log --vkey 'example.org/audit/1+…' --from 5000 --limit 100 --print
  mintmark audit verify https://audit.example.org/1 --vkey 'example.org/audit/1+…' \\
      --seen last-checkpoint

With a policy, enough witnesses must have cosigned the log too:
  mintmark audit verify https://audit.example.org/1 --policy example.policy

The exit code is 8 if the log does not verify; the output says which leaf is wrong, or which witness is missing.")]
    Verify(VerifyArgs),
    /// Print an inclusion proof for an SVID that can be verified without access to the cluster.
    #[command(after_help = "\
Examples:
  mintmark audit prove svid.pem > svid.tlog-proof
  mintmark audit prove svid.pem --source ./log --vkey 'example.org/audit/1+…'
                                                  from a copy of the log that has the leaves

The proof has the form of C2SP tlog-proof. It contains the leaf of this SVID, and no other.")]
    Prove(prove::ProveArgs),
    /// Copy the log to a directory of static files for a web server. Run it again to update the copy.
    #[command(after_help = "\
Examples:
  mintmark audit copy /srv/www/log                hashes and checkpoint: for everybody
  mintmark audit copy ./log --leaves              the leaves too: they say who got which identity
  mintmark audit copy ./log --source https://audit.example.org/1 \\
      --vkey 'example.org/audit/1+…'

The files have the layout of C2SP tlog-tiles. Everything is checked before it is written.")]
    Copy(copy::CopyArgs),
    /// Scan the log for suspicious activity, such as failed sign-ins, minted SVIDs and new admins.
    #[command(after_help = "\
Examples:
  mintmark audit detect --since 30d
  mintmark audit detect --since 30d --rules ./my-rules      ours, and those in a folder
  mintmark audit detect --file audit.jsonl --rules rule.yaml

The rules are in the form of Sigma, which other systems that read logs know too. The leader of the cluster runs the same
rules all the time. The exit code is 8 if a rule of level high or critical found something.")]
    Detect(detect::DetectArgs),
    /// Export a time range of the log to a self-contained, verifiable archive.
    #[command(after_help = "\
Examples:
  mintmark audit export case-17.tar --since 2027-01-01 --until 2027-02-01
  mintmark audit export today.tar --since 24h

The file holds the leaves of that time, the signed checkpoint, the hashes that prove the leaves, the trust bundle and the
server's configuration without its secrets. Check it with `mintmark audit verify FILE --vkey KEY`.")]
    Export(export::ExportArgs),
}

#[derive(Debug, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    offline: offline::OfflineArgs,
    #[command(flatten)]
    key: LogKeyArgs,
    #[command(flatten)]
    quorum: witness_quorum::WitnessPolicyArgs,
    #[command(flatten)]
    consistency: ConsistencyArgs,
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
        AuditCommand::List(args) => search::run(connect(context).await?, &args, context).await,
        AuditCommand::WhoHeld(args) => who_held::run(connect(context).await?, &args, context).await,
        AuditCommand::Verify(args) => {
            let quorum = args.quorum.quorum(context)?;
            match &args.offline.source {
                Some(place) => {
                    offline::run(place, &args.offline, &args.key, &quorum, context).await
                }
                None => {
                    let client = connect(context).await?;
                    let consistency = args.consistency.consistency;
                    verify(client, args.key.vkey, &quorum, consistency, context).await
                }
            }
        }
        AuditCommand::Prove(args) => prove::run(args, context).await,
        AuditCommand::Copy(args) => copy::run(args, context).await,
        AuditCommand::Export(args) => export::run(args, context).await,
        AuditCommand::Detect(args) => detect::run(&args, context).await,
    }
}

/// Connects to a server's audit service.
async fn connect(context: &Context) -> Result<Client, Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    Ok(audit_client(&channel))
}

/// Creates an audit client on an existing channel.
pub fn audit_client(channel: &Channel) -> AuditClient<Channel> {
    AuditClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

type Client = AuditClient<Channel>;

async fn tail(mut client: Client, args: &TailArgs, context: &Context) -> Result<(), Failure> {
    let mut stream = args
        .freshness()
        .send_request("read the log", args.range(), |asked| client.tail(asked))
        .await?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    loop {
        let message = stream.message().await;
        let Some(message) = message.map_err(|e| Failure::from_status("read the log", &e))? else {
            return Ok(());
        };
        for (index, bytes) in (message.first_index..).zip(&message.leaves) {
            if left == 0 {
                return Ok(());
            }
            left = left.saturating_sub(1);
            leaf::print_leaf(leaf::read_leaf_at(index, bytes)?, context.output)?;
        }
    }
}

#[derive(Serialize)]
struct Verification {
    valid: bool,
    origin: String,
    vkey: String,
    vkey_given: bool,
    leaves: u64,
    /// Number of leaves for which only the hash could be verified, because they are erased or lost.
    only_hashes: u64,
    /// Those of them that disk damage has destroyed.
    lost: u64,
    root: String,
    checkpoint_size: u64,
    consistency: Consistency,
    #[serde(skip_serializing_if = "Option::is_none")]
    witnesses: Option<Vec<Cosigner>>,
}

/// Recomputes the tree from all leaves, and checks it against the signed checkpoint and the root reported by the
/// server.
async fn verify(
    mut client: Client,
    vkey: Option<String>,
    quorum: &WitnessQuorum,
    consistency: Consistency,
    context: &Context,
) -> Result<(), Failure> {
    let asked = wire::GetCheckpointRequest {};
    let checkpoint = consistency
        .send_request("get the checkpoint", asked, |asked| {
            client.get_checkpoint(asked)
        })
        .await?;
    // Query after the checkpoint so that the log is at least as long, and on the same server so that it is as fresh.
    let info = send_request(
        "read the log",
        client.get_log_info(wire::GetLogInfoRequest {}),
    )
    .await?;
    let vkey = vkey.or_else(|| quorum.log_key().map(ToString::to_string));
    let vkey_given = vkey.is_some();
    let vkey = vkey.unwrap_or_else(|| info.vkey.clone());
    let verifier = NoteVerifier::parse(&vkey).map_err(|e| {
        Failure::new("MM-3503", Exit::Usage, "the key of the log cannot be read").with_cause(&e)
    })?;
    let signed = Checkpoint::open(&checkpoint.note, &verifier)
        .map_err(|e| broken("the checkpoint does not verify").with_cause(&e))?;
    if signed.origin != info.origin {
        return Err(
            broken("the checkpoint is of another log").with_reason(format!(
                "it is of {}, the server writes {}",
                signed.origin, info.origin
            )),
        );
    }
    let witnesses = quorum.check(&checkpoint.note, &verifier)?;
    let rebuilt = rebuild(client, &info, &signed).await?;
    rebuilt.compare("the server's replicated state", &info.root)?;
    let tree = &rebuilt.leaves;
    let verification = Verification {
        valid: true,
        origin: info.origin,
        vkey,
        vkey_given,
        leaves: tree.size(),
        only_hashes: rebuilt.only_hashes,
        lost: rebuilt.lost,
        root: hex::encode(tree.root()),
        checkpoint_size: signed.size,
        consistency,
        witnesses,
    };
    verification.report(context)
}

/// Two trees: one computed from the leaves, and one from the hashes stored with them.
#[derive(Default)]
struct RebuiltTrees {
    leaves: Frontier,
    recorded: Frontier,
    altered: Option<u64>,
    only_hashes: u64,
    lost: u64,
}

async fn rebuild(
    mut client: Client,
    info: &wire::LogInfo,
    signed: &Checkpoint,
) -> Result<RebuiltTrees, Failure> {
    let mut rebuilt = RebuiltTrees::default();
    let asked = wire::TailRequest {
        start: 0,
        follow: false,
        limit: info.size,
        from_end: false,
    };
    let mut stream = send_request("read the log", client.tail(asked)).await?;
    while rebuilt.leaves.size() < info.size {
        let message = stream.message().await;
        let message = message.map_err(|e| Failure::from_status("read the log", &e))?;
        let Some(message) = message else { break };
        if message.first_index != rebuilt.leaves.size() {
            return Err(partial());
        }
        for (position, bytes) in message.leaves.iter().enumerate() {
            rebuilt.push(bytes, message.leaf_hashes.get(position))?;
            if rebuilt.leaves.size() == signed.size {
                rebuilt.compare("the signed checkpoint", &signed.root)?;
            }
        }
    }
    let size = rebuilt.leaves.size();
    let promised = info.size.max(signed.size);
    if size == 0 && promised > 0 {
        return Err(partial());
    }
    if size < promised {
        return Err(broken(&format!("the log ends before leaf {size}"))
            .with_reason(format!("the server says it has {promised} leaves")));
    }
    Ok(rebuilt)
}

impl RebuiltTrees {
    fn push(&mut self, leaf: &[u8], recorded: Option<&Vec<u8>>) -> Result<(), Failure> {
        let index = self.leaves.size();
        leaf::read_leaf_at(index, leaf).map_err(|e| {
            broken(&format!("leaf {index} breaks the log")).with_reason(e.to_string())
        })?;
        // Only the hash remains of an erased leaf.
        let hash = stored_hash(leaf);
        self.only_hashes += u64::from(is_erased(leaf));
        self.lost += u64::from(is_lost_leaf_placeholder(leaf));
        let recorded = recorded
            .and_then(|h| Hash::try_from(h.as_slice()).ok())
            .unwrap_or(hash);
        if recorded != hash && self.altered.is_none() {
            self.altered = Some(index);
        }
        self.leaves.push(hash);
        self.recorded.push(recorded);
        Ok(())
    }

    /// Compares the tree with a root. If the stored hashes match the root but the leaves do not, the first leaf that
    /// differs from its stored hash is reported as altered.
    fn compare(&self, whose: &str, root: &[u8]) -> Result<(), Failure> {
        let computed = self.leaves.root();
        if computed.as_slice() == root {
            return Ok(());
        }
        let what = match self
            .altered
            .filter(|_| self.recorded.root().as_slice() == root)
        {
            Some(index) => format!("leaf {index} is not the one in the log"),
            None => format!("the first {} leaves are not the log", self.leaves.size()),
        };
        Err(broken(&what).with_reason(format!(
            "computed root {}, {whose} has {}",
            hex::encode(computed),
            hex::encode(root)
        )))
    }
}

impl Verification {
    fn report(&self, context: &Context) -> Result<(), Failure> {
        let checkpoint = format!(
            "signed at {} leaves, signature and root agree",
            self.checkpoint_size
        );
        let mut verified = format!("{} leaves, each at its place", self.leaves);
        if self.only_hashes > 0 {
            let (erased, lost) = (self.only_hashes - self.lost, self.lost);
            verified = format!(
                "{verified}; only the hash is left of {erased} erased and {lost} lost ones"
            );
        }
        let mut fields = vec![
            ("log", self.origin.clone()),
            ("verified", verified),
            ("root", self.root.clone()),
            ("checkpoint", checkpoint),
            ("key", self.vkey.clone()),
        ];
        fields.extend(cosigner_field(self.witnesses.as_deref()));
        context.output.print_item(self, &fields)?;
        if context.output.format() != OutputFormat::Table {
            return Ok(());
        }
        if self.consistency == Consistency::Local {
            print_note("This is what one server has. Others may have more leaves.");
        }
        if !self.vkey_given {
            print_note(
                "This key came from the server itself. Keep it, and pass it next time: --vkey KEY.",
            );
        }
        Ok(())
    }
}

/// The error for a caller with a scoped role, who sees only part of the log. It does not indicate tampering.
fn partial() -> Failure {
    Failure::new("MM-3603", Exit::Denied, "you see only a part of the log")
}

fn broken(what: &str) -> Failure {
    Failure::new("MM-3501", Exit::Unhealthy, what).with_next_step(
        "keep a copy of the server's data before anything else, and compare with other servers",
    )
}

#[cfg(test)]
mod tests {
    use mintmark_tlog::tree::leaf_hash;
    use prost::Message as _;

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

    fn leaf(index: u64) -> Vec<u8> {
        wire::Leaf {
            version: 1,
            index,
            ..Default::default()
        }
        .encode_to_vec()
    }

    fn rebuilt(altered: Option<u64>) -> (RebuiltTrees, Hash) {
        let mut honest = Frontier::new();
        let mut rebuilt = RebuiltTrees::default();
        for index in 0..5 {
            let original = leaf(index);
            let hash = leaf_hash(&original);
            honest.push(hash);
            let shown = if altered == Some(index) {
                wire::Leaf {
                    version: 1,
                    index,
                    action: "x".into(),
                    ..Default::default()
                }
                .encode_to_vec()
            } else {
                original
            };
            rebuilt.push(&shown, Some(&hash.to_vec())).unwrap();
        }
        (rebuilt, honest.root())
    }

    #[test]
    fn erased_and_lost_leaves_are_counted() {
        use mintmark_consensus::store::erased::{erase_leaf_content, lost_leaf_placeholder};
        let (mut rebuilt, _) = rebuilt(None);
        let erased = erase_leaf_content(&leaf(5)).unwrap();
        for placeholder in [erased, lost_leaf_placeholder(6, 0, leaf_hash(&leaf(6)))] {
            rebuilt.push(&placeholder, None).unwrap();
        }
        assert_eq!((rebuilt.only_hashes, rebuilt.lost), (2, 1));
    }

    #[test]
    fn an_untouched_log_verifies() {
        let (rebuilt, root) = rebuilt(None);
        assert!(rebuilt.compare("x", &root).is_ok());
        assert!(
            rebuilt
                .compare("x", &[0; 32])
                .unwrap_err()
                .to_string()
                .contains("first 5 leaves")
        );
    }

    #[test]
    fn an_altered_leaf_is_named() {
        for index in 0..5 {
            let (rebuilt, root) = rebuilt(Some(index));
            let failure = rebuilt.compare("x", &root).unwrap_err().to_string();
            assert!(
                failure.contains(&format!("leaf {index} is not")),
                "{failure}"
            );
        }
    }

    #[test]
    fn a_leaf_at_the_wrong_place_is_named() {
        let mut rebuilt = RebuiltTrees::default();
        rebuilt.push(&leaf(0), None).unwrap();
        assert!(
            rebuilt
                .push(&leaf(2), None)
                .unwrap_err()
                .to_string()
                .contains("leaf 1")
        );
    }
}
