//! `x509 fetch`: fetches this process's SVIDs, and verifies them before printing or writing them.

use std::cell::RefCell;
use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::{Record, RetryWarnings, wait_until_output_closed};
use mintmark_cli_common::record;
use mintmark_client::connect::{REQUEST_TIMEOUT, with_deadline};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::workload_api;
use mintmark_client::workload_api::{IdentityChoice, workload_api_failure};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::verify::{Usage, VerifiedX509Svid, verify_own_x509_svid};
use mintmark_identity::svid::x509::x509_svid::X509Svid;
use mintmark_proto::code;
use mintmark_svid_files::agent_sources::{AgentSources, x509_source};
use mintmark_svid_files::file_layout::{FileLayout, FileOptions};
use mintmark_svid_files::file_set;
use mintmark_svid_files::reload::ReloadAction;
use mintmark_svid_files::svid_file_updater::{ExportTarget, FETCH_OPERATION_NAME, SvidFileUpdater};
use mintmark_workload_api::client::x509::{X509Identity, X509Update};
use mintmark_workload_api::error::ClientError;
use mintmark_workload_api::source::Event;
use rustls_pki_types::CertificateDer;

use super::inspect::print_certificates;
use super::verify::{describe_verified, single_bundle_set, verification_failure};

struct FetchedSvid {
    verified: VerifiedX509Svid,
    hint: String,
    federated_with: Vec<String>,
    files: Vec<String>,
}

#[derive(Debug, Args)]
pub struct FetchArgs {
    /// Write each identity's certificate, key and bundle to this directory, and remove the files of identities no
    /// longer issued.
    #[arg(long, value_name = "DIR")]
    write: Option<PathBuf>,
    /// Keep running and print each renewal. With --write, also update the files.
    #[arg(long)]
    watch: bool,
    /// Fetch only this identity. Its files are not numbered: svid.pem, svid.key and bundle.pem.
    #[arg(long, value_name = "SPIFFE_ID", conflicts_with = "hint")]
    spiffe_id: Option<SpiffeId>,
    /// Fetch only the identity with this hint. Its files are not numbered.
    #[arg(long)]
    hint: Option<String>,
    /// Shell command to run after the files are updated. $MINTMARK_EXPORT_DIR is set to their directory.
    #[arg(long, value_name = "COMMAND", requires_all = ["write", "watch"])]
    on_renew: Option<String>,
}

impl FetchArgs {
    fn layout(&self) -> FileLayout {
        let choice = match (&self.spiffe_id, &self.hint) {
            (Some(id), _) => IdentityChoice::Id(id.clone()),
            (None, Some(hint)) => IdentityChoice::Hint(hint.clone()),
            (None, None) => return FileLayout::Numbered,
        };
        FileLayout::SingleIdentity {
            choice,
            file_options: FileOptions::default(),
        }
    }
}

pub async fn run(args: FetchArgs, context: &Context) -> Result<(), Failure> {
    let layout = args.layout();
    if args.watch {
        return match args.write {
            None => tokio::select! {
                ended = follow(&layout, context) => ended,
                left = wait_until_output_closed() => Err(left),
            },
            Some(directory) => {
                let target = ExportTarget {
                    directory,
                    layout,
                    reload_action: args.on_renew.map(ReloadAction::Command),
                };
                let printed = RefCell::default();
                let report = |update: &X509Update, paths: &[String]| {
                    let svids = verify_selected(update, &target.layout, paths, context)?;
                    stream(svids, &mut printed.borrow_mut(), context)
                };
                let sources = AgentSources::connect(context)?;
                let keeper = SvidFileUpdater::new(&target, &report, context);
                keeper.run(&sources).await
            }
        };
    }
    let mut client = workload_api::client(&context.args, &context.host).await?;
    // The agent delays its response until it can issue a pending identity.
    let update = with_deadline(client.fetch_x509())
        .await
        .unwrap_or(Err(ClientError::Timeout(REQUEST_TIMEOUT)))
        .map_err(|e| workload_api_failure(FETCH_OPERATION_NAME, &e))?;
    // Verify before writing anything.
    let mut svids = verify_selected(&update, &layout, &[], context)?;
    if let Some(directory) = &args.write {
        let files = layout.files(&update, context)?;
        let paths = file_set::replace_file_set(layout.location_in(directory), &files, context)?;
        name_files(&mut svids, &paths);
    }
    print_certificates(svids.iter().map(FetchedSvid::describe).collect(), context)
}

/// Prints each update until the agent returns a permanent error. The source handles reconnection.
async fn follow(layout: &FileLayout, context: &Context) -> Result<(), Failure> {
    let source = x509_source(context)?;
    let mut events = source.watch();
    let (mut printed, mut complaints) = (Vec::new(), RetryWarnings::default());
    while let Some(event) = events.next().await {
        match event {
            Event::Value(update) => {
                let update = update.to_update();
                // The requested identity may arrive in a later update. If it fails verification, the command exits.
                if let Err(missing) = layout.selected_identities(&update) {
                    complaints.warn_once(&missing, "waiting for it");
                } else {
                    let svids = verify_selected(&update, layout, &[], context)?;
                    stream(svids, &mut printed, context)?;
                    complaints.reset();
                }
            }
            Event::Trouble(error) if !error.is_retryable() => {
                return Err(workload_api_failure(FETCH_OPERATION_NAME, &error));
            }
            Event::Trouble(error) | Event::Withdrawn(error) => {
                complaints.warn_once(
                    &workload_api_failure(FETCH_OPERATION_NAME, &error),
                    "trying again",
                );
            }
            _ => {}
        }
    }
    Ok(())
}

struct PrintedSvid {
    spiffe_id: String,
    line: String,
}

/// Prints only new SVIDs, since the agent resends all of them with each update. Also reports removed identities,
/// because their file names may be reused for other identities.
fn stream(
    svids: Vec<FetchedSvid>,
    printed: &mut Vec<PrintedSvid>,
    context: &Context,
) -> Result<(), Failure> {
    let last = std::mem::take(printed);
    for svid in &svids {
        let line = svid.line();
        if !last.iter().any(|one| one.line == line) {
            context.output.stream_item(&svid.describe(), &line)?;
        }
        printed.push(PrintedSvid {
            spiffe_id: svid.verified.spiffe_id.to_string(),
            line,
        });
    }
    for one in last {
        let id = one.spiffe_id;
        if !printed.iter().any(|left| left.spiffe_id == id) {
            print_note(&format!("{id} was withdrawn from this process"));
        }
    }
    Ok(())
}

/// Verifies the selected identities and adds their file paths.
fn verify_selected(
    update: &X509Update,
    layout: &FileLayout,
    paths: &[String],
    context: &Context,
) -> Result<Vec<FetchedSvid>, Failure> {
    let mut svids = Vec::new();
    for identity in layout.selected_identities(update)? {
        let mut svid = verified(identity, context)?;
        svid.federated_with = update.federated.keys().map(ToString::to_string).collect();
        svids.push(svid);
    }
    name_files(&mut svids, paths);
    Ok(svids)
}

/// Assigns paths to identities. Each has three consecutive paths: key, certificate and bundle.
fn name_files(svids: &mut [FetchedSvid], paths: &[String]) {
    for (svid, files) in svids.iter_mut().zip(paths.chunks(3)) {
        svid.files = files.to_vec();
    }
}

/// Verifies the SVID as a relying party would, and checks that the agent's metadata, the certificate and the key agree.
fn verified(identity: &X509Identity, context: &Context) -> Result<FetchedSvid, Failure> {
    let chain: Vec<CertificateDer<'_>> = identity
        .chain
        .iter()
        .map(|der| CertificateDer::from(der.as_slice()))
        .collect();
    let anchors: Vec<CertificateDer<'_>> = identity
        .bundle
        .iter()
        .map(|der| CertificateDer::from(der.as_slice()))
        .collect();
    let bundles = single_bundle_set(identity.spiffe_id.trust_domain(), &anchors)?;
    let svid = verify_own_x509_svid(&chain, &bundles, context.now(), Usage::Either)
        .map_err(|e| verification_failure(&e))?;
    let disagree = |what: &str| {
        Failure::new(
            code::RESPONSE_INCONSISTENT,
            "the agent's response is inconsistent",
        )
        .with_reason(what)
    };
    if svid.spiffe_id != identity.spiffe_id {
        return Err(disagree(
            "the certificate's SPIFFE ID differs from the one that the agent reported",
        ));
    }
    let owned = chain.into_iter().map(CertificateDer::into_owned).collect();
    X509Svid::new(owned, identity.private_key.clone())
        .map_err(|e| disagree("the SVID does not match its private key").with_cause(&e))?;
    Ok(FetchedSvid {
        verified: svid,
        hint: identity.hint.clone(),
        federated_with: Vec::new(),
        files: Vec::new(),
    })
}

impl FetchedSvid {
    fn describe(&self) -> Record {
        describe_verified(&self.verified).and(record! {
            "hint": self.hint => omit_empty, optional_label("hint");
            "not_before_unix": self.verified.validity.not_before.unix_secs();
            "not_after_unix": self.verified.validity.not_after.unix_secs();
            "federated_with": self.federated_with => omit_empty, optional_label("federated");
            "files": self.files => omit_empty, optional_label("written");
        })
    }

    fn line(&self) -> String {
        format!(
            "{}  serial {}  until {}  verified",
            self.verified.spiffe_id, self.verified.serial, self.verified.validity.not_after
        )
    }
}
