//! `mintmark backup create`: writes a backup of the running cluster to a file.

use std::io;
use std::path::Path;

use indicatif::{ProgressBar, ProgressStyle};
use mintmark_backup::age::{AgeKeyError, AgeRecipient, check_not_mixed};
use mintmark_backup::file::NewBackupFile;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::LocalBoxFuture;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_state::FORMAT_POST_QUANTUM;

/// Catches mistyped and mixed keys before contacting the server.
fn parse_recipients(texts: &[String]) -> Result<Vec<AgeRecipient>, Failure> {
    let invalid = |what: String, error: AgeKeyError| {
        Failure::new(code::RECIPIENT_INVALID, what).with_cause(&error)
    };
    let parse = |text: &String| {
        // The text may be very long, or a secret key.
        let start: String = text.chars().take(18).collect();
        let rest = if start == *text { "" } else { "…" };
        let what = format!("{start:?}{rest} is not a valid age recipient");
        text.parse().map_err(|error| invalid(what, error))
    };
    let keys: Vec<AgeRecipient> = texts.iter().map(parse).collect::<Result<_, _>>()?;
    check_not_mixed(&keys)
        .map_err(|error| invalid("cannot combine these recipients".to_owned(), error))?;
    Ok(keys)
}

/// An older server would report a post-quantum key as mistyped.
fn check_server_supports(keys: &[AgeRecipient], status: &wire::Status) -> Result<(), Failure> {
    let is_older = |one: &wire::Member| {
        one.node_id == status.node_id && (1..FORMAT_POST_QUANTUM).contains(&one.understood_format)
    };
    if keys.iter().any(AgeRecipient::is_post_quantum) && status.members.iter().any(is_older) {
        let what = format!(
            "the server runs release {}, which does not support post-quantum backup keys",
            status.version
        );
        return Err(Failure::new(code::RECIPIENT_INVALID, what).with_next_step(
            "until it is upgraded, use a key from `mintmark backup keygen FILE --classical`",
        ));
    }
    Ok(())
}

pub fn create<'a>(
    file: &'a Path,
    recipients: &'a [String],
    context: &'a Context,
) -> LocalBoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let keys = parse_recipients(recipients)?;
        let unwritable = |error: &io::Error| {
            let what = format!("cannot write {}", file.display());
            let failure = Failure::new(code::WRITE_FAILED, what).with_cause(error);
            if error.kind() == io::ErrorKind::AlreadyExists {
                return failure.with_next_step(
                    "choose another name: the existing file may be an older backup",
                );
            }
            failure.with_next_step("check the directory's permissions and free space")
        };
        let disk = context.host.disk.clone();
        let mut new = NewBackupFile::create(disk, file).map_err(|error| unwritable(&error))?;
        let mut client = ClusterClient::new(context.args.connect_server(&context.host).await?);
        let status = client.get_status(wire::GetStatusRequest {});
        let status = send_request("get the status", status).await?;
        check_server_supports(&keys, &status)?;
        let asked = wire::CreateBackupRequest {
            recipients: recipients.to_vec(),
            will_confirm: true,
        };
        let call = async |asked| client.create_backup(asked).await;
        let mut pieces = send_with_approval(context, "create a backup", asked, call).await?;
        let (bar, mut bytes, mut receipt) = (progress(), 0_u64, Vec::new());
        loop {
            let piece = pieces.message().await;
            let piece = piece.map_err(|status| Failure::from_status("create a backup", &status))?;
            let Some(piece) = piece else { break };
            bytes = bytes.saturating_add(piece.data.len() as u64);
            receipt = piece.receipt;
            bar.set_length(piece.total);
            bar.set_position(piece.done);
            new.write(&piece.data)
                .await
                .map_err(|error| unwritable(&error))?;
        }
        new.finish().await.map_err(|error| unwritable(&error))?;
        bar.finish_and_clear();
        // Servers of release 0.5 and earlier send no receipt.
        if !receipt.is_empty()
            && let Err(status) = client
                .confirm_backup(wire::ConfirmBackupRequest { receipt })
                .await
        {
            print_note(&format!(
                "the file is complete, but `doctor` and the alerts may not count it as a backup: {}",
                status.message()
            ));
        }
        let (file, pin) = (file.display(), hex::encode(status.trust_domain_key_pin));
        context.output.print_record(&record! {
            "file": file.to_string() => label("written");
            "bytes": bytes => label("bytes");
            "trust_domain_key_pin": pin;
            _: format!("verify it: `mintmark backup verify {file} --key-file KEY_FILE --pin {pin}`") => label("next");
        })
    })
}

/// Creates a progress bar, which is drawn only on a terminal.
fn progress() -> ProgressBar {
    let bar = ProgressBar::no_length();
    let style = ProgressStyle::with_template("{wide_bar} {percent}% {eta}");
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
