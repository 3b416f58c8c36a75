//! Reports and reapplies denials that were made after a cluster's restore point.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ca_server::config::Config;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use mintmark_backup::restore::archive::LogChoice;
use mintmark_backup::restore::denials::{DenialKind, LostDenial};
use mintmark_backup::restore::log_copy::{self, KnownLeaf, LogCopyError, LostPeriod};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_state::State;
use tonic::transport::Channel;

use super::archive;
use super::manual_steps::{describe_manual_denials, manual_steps};
use super::server_leaves::ServerLeafReader;

/// Flags for reapplying denials that were made after a cluster's restore point.
#[derive(Debug, Args)]
pub struct LostDenialsArgs {
    #[command(flatten)]
    evidence: Evidence,
    /// Comma-separated kinds of change to skip when reapplying, such as accidental deletions.
    #[arg(long, value_name = "KINDS", value_delimiter = ',', value_parser = kinds())]
    skip: Vec<DenialKind>,
    /// Limit --skip to changes made at or after this time, such as 24h, 2027-01-31 or 2027-01-31T18:00:00Z.
    #[arg(long, value_name = "TIME", requires = "skip")]
    since: Option<DateOrAge>,
    /// Ignore this log in the archive, such as one that a restore drill added. Can be repeated.
    #[arg(long, value_name = "LOG", requires = "audit")]
    exclude_log: Vec<String>,
    /// Reapply the changes in this archived log, although it ran beside another one. Can be repeated.
    #[arg(long, value_name = "LOG", requires = "audit")]
    include_log: Vec<String>,
    /// Show what would be reapplied and what would be withdrawn, without changing anything.
    #[arg(long)]
    dry_run: bool,
}

/// The source of the denials to reapply.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Evidence {
    /// Copy of the audit log from which to reapply bans, evictions, deletions and revocations: a JSON Lines
    /// file, or the file:// or s3:// URL of the audit archive.
    #[arg(long, value_name = "FILE|URL")]
    audit: Option<PathBuf>,
    /// Continue without a copy of the audit log. Agents whose bans were lost can rejoin. API keys are revoked.
    #[arg(long)]
    accept_lost_denials: bool,
}

fn kinds() -> impl clap::builder::TypedValueParser<Value = DenialKind> {
    let names = PossibleValuesParser::new(DenialKind::ALL.map(DenialKind::name));
    names.try_map(|name| name.parse::<DenialKind>())
}

/// Denials of one kind that are handled the same way.
struct DenialGroup {
    kind: &'static str,
    count: usize,
    /// The count of each action, if the name of the kind describes only some of them.
    breakdown: Option<String>,
    /// `None` if there is no copy of the audit log. The same applies to `last`.
    first: Option<String>,
    last: Option<String>,
    /// `yes`, `no` or `by hand`.
    applied: &'static str,
    /// Denials that cannot be reapplied exactly.
    by_hand: Vec<Record>,
}

impl DenialGroup {
    fn describe(&self) -> Record {
        let count = self
            .breakdown
            .clone()
            .unwrap_or_else(|| self.count.to_string());
        record! {
            "kind": self.kind => column("KIND");
            "count": self.count => column("COUNT"), cell(count);
            "breakdown": self.breakdown => omit_empty;
            "first": self.first => column("FIRST");
            "last": self.last => column("LAST");
            "applied": self.applied => column("APPLIED AGAIN");
            "by_hand": self.by_hand => omit_empty;
        }
    }
}

/// Counts the actions of the kind `bans` separately. Returns `None` if all of them are bans.
fn ban_breakdown(denials: &[LostDenial]) -> Option<String> {
    let mut parts = Vec::new();
    for (action, name) in [
        ("agent.ban", "bans"),
        ("agent.evict", "evictions"),
        ("agent.replace-key", "replaced agent keys"),
        ("instance.join", "used identity documents"),
        ("tpm.delete", "deleted TPM enrolments"),
    ] {
        let count = denials.iter().filter(|one| one.action == action).count();
        if count > 0 || parts.is_empty() {
            parts.push(format!("{name}: {count}"));
        }
    }
    (parts.len() > 1).then(|| parts.join(", "))
}

fn groups(denials: &[LostDenial], applied: &'static str) -> Vec<DenialGroup> {
    let of = |kind: DenialKind| {
        let times = denials.iter().filter(|one| one.kind() == Some(kind));
        let times: Vec<Timestamp> = times.map(|one| one.at).collect();
        Some(DenialGroup {
            kind: kind.name(),
            count: times.len(),
            breakdown: (kind == DenialKind::AgentBans)
                .then(|| ban_breakdown(denials))
                .flatten(),
            first: Some(times.iter().min()?.to_string()),
            last: Some(times.iter().max()?.to_string()),
            applied: if applied == YES && kind.needs_operator() {
                "by hand"
            } else {
                applied
            },
            by_hand: Vec::new(),
        })
    };
    DenialKind::ALL.into_iter().filter_map(of).collect()
}

/// Marks denials that are reapplied.
const YES: &str = "yes";

impl LostDenialsArgs {
    pub fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// Returns the error. In a dry run, prints a warning instead, so that the counts can be previewed while the cluster
    /// is running.
    pub fn refuse_unless_dry_run(&self, error: Failure) -> Result<(), Failure> {
        if !self.dry_run {
            return Err(error);
        }
        print_note(&format!(
            "{}. Without --dry-run, this command fails ({}): do not delete any data yet",
            error.message(),
            error.code()
        ));
        Ok(())
    }

    /// Reads the audit log copy, if one was given. `last_known_leaves` contains some of the state's leaves.
    pub async fn read_log_copy(
        &self,
        state: &State,
        config: &Config,
        last_known_leaves: &BTreeMap<u64, KnownLeaf>,
        context: &Context,
    ) -> Result<Option<LostPeriod>, Failure> {
        let Some(path) = &self.evidence.audit else {
            return Ok(None);
        };
        if let Some(store) = archive::open(path, config.audit_archive.as_ref(), context)? {
            let choice = LogChoice {
                included: &self.include_log,
                excluded: &self.exclude_log,
            };
            return archive::read_after_state(&store, state, choice, context.now())
                .await
                .map(Some);
        }
        let input = context.open(path)?;
        let period = log_copy::read_log_copy(input, state.audit_size(), last_known_leaves);
        period.map(Some).map_err(log_copy_failure)
    }

    /// Reads the copy of the log, comparing it with a running server whose log has `log_size` leaves.
    pub async fn read_log_copy_with_server(
        &self,
        channel: Channel,
        log_size: u64,
        context: &Context,
    ) -> Result<Option<LostPeriod>, Failure> {
        let Some(path) = &self.evidence.audit else {
            return Ok(None);
        };
        let mut leaves = ServerLeafReader::new(channel, log_size);
        let log = leaves.log_info().await?;
        if let Some(store) = archive::open(path, None, context)? {
            return archive::read_after_fork(&store, &log, &mut leaves)
                .await
                .map(Some);
        }
        // Released events may be lost or slow to read. They matter only if the local ones have nothing in common with the copy.
        let known = async |index| leaves.get(index).await.map_err(ComparisonFailure);
        let first = if context.host.disk.is_file(path) {
            log.first_local.max(log.first_available)
        } else {
            // A pipe allows no second attempt.
            log.first_available
        };
        let mut period =
            log_copy::read_log_copy_after_fork(context.open(path)?, first, known).await;
        if first > log.first_available
            && !period
                .as_ref()
                .is_ok_and(|period| period.overlaps_known_log)
        {
            let known = async |index| leaves.get(index).await.map_err(ComparisonFailure);
            period =
                log_copy::read_log_copy_after_fork(context.open(path)?, log.first_available, known)
                    .await;
        }
        period.map(Some).map_err(|failure| failure.0)
    }

    fn wants(&self, now: Timestamp) -> impl Fn(DenialKind, Timestamp) -> bool + '_ {
        let since = self.since.map(|since| since.resolve(now));
        move |kind, at| !self.skip.contains(&kind) || since.is_some_and(|since| at < since)
    }

    /// Returns the denials from the audit log copy, excluding any that are skipped. Without a copy, revokes all of
    /// `api_key_ids`.
    pub fn selected_denials(
        &self,
        lost_period: Option<&LostPeriod>,
        api_key_ids: &[String],
        context: &Context,
    ) -> Result<Vec<LostDenial>, Failure> {
        match lost_period {
            Some(period) => period
                .denials(self.wants(context.now()))
                .map_err(log_copy_failure),
            None if self.skip.contains(&DenialKind::ApiKeys) => Ok(Vec::new()),
            None => Ok(api_key_ids
                .iter()
                .map(|key| LostDenial::api_key_revocation(key))
                .collect()),
        }
    }

    /// Summarizes the denials in the audit log copy by kind, and lists the denials in `manual`. If there is no copy,
    /// shows the effect on the cluster's API keys.
    pub fn print_summary(
        &self,
        lost_period: Option<&LostPeriod>,
        manual: &[LostDenial],
        api_key_count: usize,
        context: &Context,
    ) -> Result<(), Failure> {
        let Some(period) = lost_period else {
            return self.print_summary_without_copy(api_key_count, context);
        };
        note_end_of_copy(period);
        let wants = self.wants(context.now());
        let mut rows = groups(&period.denials(&wants).map_err(log_copy_failure)?, YES);
        for row in &mut rows {
            let is_of_row = |one: &&LostDenial| one.kind().map(DenialKind::name) == Some(row.kind);
            row.by_hand = describe_manual_denials(manual.iter().filter(is_of_row));
        }
        // An unreadable denial does not matter if its kind is skipped.
        let skipped = period.denials(|kind, at| !wants(kind, at));
        rows.extend(groups(&skipped.unwrap_or_default(), "no"));
        context
            .output
            .print_records(rows.iter().map(DenialGroup::describe), "later revocations")?;
        for step in manual_steps(manual) {
            print_note(&format!("by hand, after the restore: {step}"));
        }
        Ok(())
    }

    fn print_summary_without_copy(
        &self,
        api_key_count: usize,
        context: &Context,
    ) -> Result<(), Failure> {
        print_note(
            "without a copy of the audit log, later bans, evictions, deletions and revocations would be lost",
        );
        let keeps_keys = self.skip.contains(&DenialKind::ApiKeys);
        let mut rows = Vec::new();
        if api_key_count > 0 {
            if !keeps_keys {
                print_note(&format!(
                    "all API keys ({api_key_count}) would be revoked, because later revocations are unknown. To \
                     keep them, add `--skip keys`"
                ));
            }
            rows.push(DenialGroup {
                kind: DenialKind::ApiKeys.name(),
                count: api_key_count,
                breakdown: None,
                first: None,
                last: None,
                applied: if keeps_keys { "no" } else { YES },
                by_hand: Vec::new(),
            });
        }
        context
            .output
            .print_records(rows.iter().map(DenialGroup::describe), "API keys to revoke")
    }

    /// Returns the denials to reapply and reports the lost changes. Without a copy of the log,
    /// revokes all of `api_key_ids`.
    pub fn denials_to_repeat(
        &self,
        lost_period: Option<&LostPeriod>,
        known_until: Timestamp,
        api_key_ids: Vec<String>,
        context: &Context,
    ) -> Result<Vec<LostDenial>, Failure> {
        let now = context.now();
        let denials = self.selected_denials(lost_period, &api_key_ids, context)?;
        let Some(period) = lost_period else {
            print_note(&if known_until <= now {
                format!(
                    "bans, evictions, deletions and revocations between {known_until} and {now} are lost"
                )
            } else {
                "any bans, evictions, deletions and revocations that this data lacks are lost"
                    .to_owned()
            });
            if denials.is_empty() {
                return Ok(Vec::new());
            }
            print_note(&format!(
                "it is unknown which API keys were revoked in that period, so all {} are revoked: create new ones with `mintmark key create`",
                api_key_ids.len()
            ));
            return Ok(denials);
        };
        note_end_of_copy(period);
        let groups = groups(&denials, YES);
        let groups = groups.iter().filter(|group| group.applied == YES);
        let counts: Vec<_> = groups
            .map(|group| match &group.breakdown {
                Some(breakdown) => breakdown.clone(),
                None => format!("{}: {}", group.kind, group.count),
            })
            .collect();
        if !counts.is_empty() {
            let counts = counts.join(", ");
            print_note(&format!(
                "reapplied from the audit log copy ({counts}); use --dry-run to preview them, or --skip to \
                 exclude some"
            ));
        }
        Ok(denials)
    }
}

fn note_end_of_copy(period: &LostPeriod) {
    if let Some(until) = period.until {
        print_note(&format!(
            "the copy of the audit log ends at {until}: later bans, deletions and revocations are lost"
        ));
    }
}

/// A failure to read either the copy or the server's log.
struct ComparisonFailure(Failure);

impl From<LogCopyError> for ComparisonFailure {
    fn from(error: LogCopyError) -> Self {
        Self(log_copy_failure(error))
    }
}

fn log_copy_failure(error: LogCopyError) -> Failure {
    let what = "cannot determine the later changes from the copy of the audit log";
    let failure = Failure::new(code::LOG_COPY_UNUSABLE, what).with_cause(&error);
    match error {
            LogCopyError::LogMismatch { .. } => {
                let what = "the backup and the copy of the audit log belong to different clusters";
                Failure::new(code::BACKUP_FOREIGN, what)
                    .with_cause(&error)
                    .with_next_step("compare the pin from `mintmark backup verify` with your cluster's pin; if the \
                         backup is yours, specify its audit log")
            }
            LogCopyError::ErasedLeaf { .. } => failure.with_next_step(
                "specify an older copy that still contains this event, or exclude its kind with --skip",
            ),
            LogCopyError::RedactedLeaf { .. } => failure.with_next_step(
                "specify a copy that includes SPIFFE IDs, such as the output of `mintmark audit tail --from 0 -o \
                 json`, or exclude its kind with --skip",
            ),
            _ => failure.with_next_step("specify a more recent copy of the log, or accept the loss with --accept-lost-denials"),
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bans_are_counted_as_bans() {
        let denials = ["agent.ban", "entry.delete", "instance.join"].map(|action| LostDenial {
            action: action.to_owned(),
            ..LostDenial::default()
        });
        let groups = groups(&denials, YES);
        let shown: Vec<_> = groups.iter().map(|one| one.breakdown.as_deref()).collect();
        assert_eq!(shown, [Some("bans: 1, used identity documents: 1"), None]);
        assert_eq!(ban_breakdown(&denials[..2]), None);
    }
}
