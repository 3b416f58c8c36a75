//! `audit who-held`: lists the SVIDs of an identity that were valid at a given time, and their holders.

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::warn_about_foreign_ids;
use mintmark_cli_common::names::RECORDED_ANONYMOUS_ACTOR;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::time_format::format_unix_millis;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::GapKind;
use mintmark_verifier::gaps::{check_empty_result, warn_of_gaps};
use mintmark_verifier::holders::{HeldSvid, find_held_svids, may_be_incomplete, may_be_named};
use mintmark_verifier::server::Client;

use super::search::note_full_scan;

#[derive(Debug, Args)]
pub struct WhoHeldArgs {
    /// Identity to look up.
    #[arg(value_name = "SPIFFE_ID")]
    spiffe_id: SpiffeId,
    /// Point in time, such as 24h (ago), 2027-01-31 or 2027-01-31T18:00:00Z (default: now).
    #[arg(long, value_name = "TIME")]
    at: Option<DateOrAge>,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

fn describe(svid: &HeldSvid) -> Record {
    let serial = hex::encode_upper(&svid.serial);
    record! {
        "kind": svid.kind => column("KIND");
        "holder": svid.holder => column("HOLDER"), names;
        _: serial => wide("SERIAL");
        "entry_id": svid.entry_id => wide("ENTRY");
        "serial": serial;
        "issued_at": format_unix_millis(svid.issued_at_ms) => column("ISSUED");
        "expires_at": format_unix_millis(svid.expires_at_ms) => column("UNTIL");
        "leaf": svid.leaf => column("LEAF");
    }
}

pub async fn run(client: Client, args: &WhoHeldArgs, context: &Context) -> Result<(), Failure> {
    let now = context.now();
    let at = args.at.map_or(now, |at| at.resolve(now));
    let (wanted, consistency) = (args.spiffe_id.to_string(), args.consistency.consistency);
    let (held, mut gaps) =
        find_held_svids(client.clone(), &wanted, at, consistency, note_full_scan).await?;
    if held.is_empty() {
        check_empty_result(&gaps)?;
    }
    resource::print_list(held.iter().map(describe).collect(), "SVIDs", context).await?;
    if held
        .iter()
        .any(|one| one.holder == RECORDED_ANONYMOUS_ACTOR)
    {
        print_note(
            "It was issued in exchange for a token, such as a CI job's, and not to the holder of an SVID. Run \
             `mintmark audit list --action token.exchange` to see whose token it was.",
        );
    }
    if held.is_empty() && !may_be_named(client.clone(), &wanted, consistency).await? {
        print_note(&format!(
            "{wanted} does not appear in the audit log. Run `mintmark entry list` to see the registered IDs."
        ));
        let channel = context.args.connect_server(&context.host).await?;
        warn_about_foreign_ids(channel, &[Some(&wanted)]).await;
    }
    if may_be_incomplete(client, at, consistency).await? {
        gaps.retain(|gap| gap.kind() != GapKind::Erased);
        print_note(
            "Some events from the preceding 30 days have been erased or lost, so SVIDs issued in that period may \
             be missing. Check an older copy or export of the log.",
        );
    }
    warn_of_gaps(&gaps);
    if at > now {
        print_note("this time is in the future: more SVIDs may be issued before then");
    }
    Ok(())
}
