//! The witness policy of the audit log, cosigned checkpoints, and the enforcement of `strict` mode.
//!
//! Only cosignatures that were verified here count towards a quorum. The published checkpoint never moves backwards.
//! Command time determines whether the quorum is missing, so all replicas agree. `mintmark_audit::witnesses` contacts
//! the witnesses.

mod commands;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::EntryId;
pub use mintmark_records::settings::witness_mode_name;

use mintmark_proto::mintmark::raft::v1::{
    ChangeWitnesses, CommandResult, RecordCosignatures, Refusal,
};
use mintmark_proto::mintmark::state::v1::{
    Checkpoint, WitnessMode, WitnessReport, WitnessSettings, Witnessing,
};
use mintmark_tlog::note::SignedNote;
use mintmark_tlog::witness_policy::{PolicyError, PolicyEvaluation, WitnessPolicy};

use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::event::Event;
use crate::core::format::{FORMAT_RELEASE_0_3, FORMAT_WITNESSES};
use crate::core::refusals::{CommandRefusal, Decision, not_initialized_refusal};

/// Default for how long the quorum may be missing.
pub const DEFAULT_QUORUM_OUTAGE_MAX: Duration = Duration::from_secs(10 * 60);
/// Default grace period during which SVIDs are still renewed in `strict` mode.
pub const DEFAULT_RENEWAL_GRACE: Duration = Duration::from_secs(24 * 3_600);

/// The allowed range, in seconds, for how long the quorum may be missing. The minimum leaves time for a few attempts.
const MISSING_QUORUM_LIMIT_RANGE: std::ops::RangeInclusive<u64> = 10..=86_400;
/// Maximum grace period: half a year.
const GRACE_MAX: u64 = 180 * 86_400;
/// How long the quorum can be missing before checkpoints are published without it, so that readers still receive the
/// newest leaves.
const PUBLISH_WITHOUT_QUORUM_AFTER: Duration = Duration::from_secs(60);
/// The reason stored for a witness that a command does not mention. The text is part of format 4, so servers with
/// different wording would diverge and stop.
const NOT_ASKED: &str = "it was not asked";
/// How long to wait for any available cosignatures before publishing without a quorum.
const PARTIAL_COSIGNATURE_WAIT: Duration = Duration::from_secs(10);
/// Maximum length of the stored reason why a witness did not cosign.
const PROBLEM_MAX: usize = 300;

#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct WitnessStatus {
    record: Witnessing,
    /// The record's parsed policy, if it has one.
    policy: Option<WitnessPolicy>,
    /// Entries that no quorum has witnessed yet.
    new_entries: BTreeSet<EntryId>,
}

/// The operations that `strict` mode refuses while the quorum is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MissingQuorumEffect {
    /// No operations are refused, because there is a quorum or the mode is not `strict`.
    AllowAll,
    /// Identities that the witnesses have not seen yet.
    RefuseNewIdentities,
    /// All SVIDs for workloads and agents, including renewals.
    RefuseAll,
}

impl WitnessStatus {
    /// Encodes the status for a snapshot, or returns `None` if witnesses were never configured.
    pub(crate) fn encode(&self) -> Option<Witnessing> {
        self.record.settings.as_ref()?;
        let new_entries = self.new_entries.iter().map(|id| id.as_str().to_owned());
        Some(Witnessing {
            new_entries: new_entries.collect(),
            ..self.record.clone()
        })
    }

    /// Decodes the output of [`Self::encode`], or returns `None` if it is invalid.
    pub(crate) fn decode(record: Option<&Witnessing>) -> Option<Self> {
        let Some(record) = record else {
            return Some(Self::default());
        };
        let mut record = record.clone();
        let entries = std::mem::take(&mut record.new_entries).into_iter();
        let settings = record.settings.as_ref()?;
        Some(Self {
            policy: parse(settings, WitnessPolicy::parse).ok()?,
            new_entries: entries
                .map(|id| EntryId::parse(id).ok())
                .collect::<Option<_>>()?,
            record,
        })
    }

    fn mode(&self) -> WitnessMode {
        let settings = self.record.settings.as_ref();
        settings.map_or(WitnessMode::Off, WitnessSettings::mode)
    }

    /// Returns how long the quorum has been missing at `now`.
    fn missing_for(&self, now: Timestamp) -> Duration {
        let last = self.record.quorum_at_ms.max(self.record.asked_since_ms);
        now.since(Timestamp::from_unix_millis(last))
    }

    pub(crate) fn missing_quorum_effect(&self, now: Timestamp) -> MissingQuorumEffect {
        let settings = match &self.record.settings {
            Some(settings) if settings.mode() == WitnessMode::Strict => settings,
            _ => return MissingQuorumEffect::AllowAll,
        };
        let missing = self.missing_for(now).as_secs();
        let last = settings
            .limit_seconds
            .saturating_add(settings.grace_seconds);
        match missing {
            missing if missing > last => MissingQuorumEffect::RefuseAll,
            missing if missing > settings.limit_seconds => MissingQuorumEffect::RefuseNewIdentities,
            _ => MissingQuorumEffect::AllowAll,
        }
    }

    /// Resets the status for a new policy or a new log, starting from this checkpoint.
    pub(crate) fn reset(&mut self, now: Timestamp, last_checkpoint: Option<&Checkpoint>) {
        if self.record.settings.is_none() {
            return;
        }
        let names = self.policy.iter().flat_map(WitnessPolicy::witnesses);
        self.record = Witnessing {
            settings: self.record.settings.take(),
            asked_since_ms: now.unix_millis(),
            shown: last_checkpoint
                .filter(|_| self.mode() != WitnessMode::Off)
                .cloned(),
            witnesses: names
                .map(|witness| WitnessReport {
                    name: witness.name.clone(),
                    ..WitnessReport::default()
                })
                .collect(),
            ..Witnessing::default()
        };
        self.new_entries.clear();
    }

    /// Handles a newly signed checkpoint. It is published immediately if no checkpoint has been published yet, or if
    /// the quorum has been missing for a long time.
    pub(super) fn record_checkpoint(&mut self, now: Timestamp, checkpoint: &Checkpoint) {
        let shown = self.record.shown.as_ref();
        let is_stale = shown.is_none_or(|shown| {
            let shown_at = Timestamp::from_unix_millis(shown.signed_at_ms);
            self.missing_for(now) > PUBLISH_WITHOUT_QUORUM_AFTER
                && now.since(shown_at) > PARTIAL_COSIGNATURE_WAIT
        });
        if self.mode() != WitnessMode::Off && is_stale {
            self.record.shown = Some(checkpoint.clone());
        }
    }

    /// Tracks a newly created entry in `strict` mode.
    pub(crate) fn add_unwitnessed_entry(&mut self, id: &EntryId) {
        if self.mode() == WitnessMode::Strict {
            self.new_entries.insert(id.clone());
        }
    }

    /// Stops tracking an entry that has received an SVID or was deleted.
    pub(crate) fn remove_unwitnessed_entry(&mut self, id: &str) {
        self.new_entries.remove(id);
    }

    fn report(&mut self, judgement: &PolicyEvaluation, absences: &BTreeMap<&str, &str>, size: u64) {
        let reports = self.record.witnesses.iter_mut();
        for (report, cosigned) in reports.zip(&judgement.cosignature_times) {
            if let Some(time) = cosigned {
                let millis = i64::try_from(time.saturating_mul(1_000));
                report.cosigned_at_ms = millis.unwrap_or(i64::MAX);
                report.size = size;
                report.problem.clear();
            } else {
                let problem = absences.get(report.name.as_str());
                let problem = problem.copied().filter(|problem| !problem.is_empty());
                let problem = problem.unwrap_or(NOT_ASKED);
                report.problem = problem.chars().take(PROBLEM_MAX).collect();
            }
        }
    }

    /// Returns the settings before and after the command.
    fn witness_settings_around(
        &self,
        body: &ChangeWitnesses,
    ) -> (WitnessSettings, WitnessSettings) {
        let before = self.record.settings.clone();
        let before = before.unwrap_or_else(|| WitnessSettings {
            limit_seconds: DEFAULT_QUORUM_OUTAGE_MAX.as_secs(),
            grace_seconds: DEFAULT_RENEWAL_GRACE.as_secs(),
            ..WitnessSettings::default()
        });
        // Setting a policy implies that its witnesses should be contacted.
        let kept = match before.mode() {
            WitnessMode::Off if body.policy.is_some() => WitnessMode::Observe.into(),
            _ => before.mode,
        };
        let after = WitnessSettings {
            mode: body.mode.unwrap_or(kept),
            policy: body.policy.clone().unwrap_or_else(|| before.policy.clone()),
            limit_seconds: body.limit_seconds.unwrap_or(before.limit_seconds),
            grace_seconds: body.grace_seconds.unwrap_or(before.grace_seconds),
        };
        (before, after)
    }

    fn refuse_from(&self, forbidden: MissingQuorumEffect, now: Timestamp) -> Decision<()> {
        if self.missing_quorum_effect(now) < forbidden {
            return Ok(());
        }
        let missing = self.missing_for(now).as_secs();
        Err(match forbidden {
            MissingQuorumEffect::RefuseAll => CommandRefusal::unwitnessed(missing),
            _ => CommandRefusal::unwitnessed_and_new(missing),
        })
    }

    /// In `strict` mode, refuses a new identity while the quorum is missing.
    pub(crate) fn check_witness_quorum_for_new_identity(&self, now: Timestamp) -> Decision<()> {
        self.refuse_from(MissingQuorumEffect::RefuseNewIdentities, now)
    }

    /// In `strict` mode, refuses a renewal once the grace period has also passed.
    pub(crate) fn check_witness_quorum_for_renewal(&self, now: Timestamp) -> Decision<()> {
        self.refuse_from(MissingQuorumEffect::RefuseAll, now)
    }

    /// Applies the check for a new identity or for a renewal, depending on the entry.
    pub(crate) fn check_witness_quorum_for_entry(
        &self,
        now: Timestamp,
        id: &EntryId,
    ) -> Decision<()> {
        if self.new_entries.contains(id) {
            return self.check_witness_quorum_for_new_identity(now);
        }
        self.check_witness_quorum_for_renewal(now)
    }
}

/// Parses the policy in these settings, if there is one.
fn parse(
    settings: &WitnessSettings,
    read: impl Fn(&[u8]) -> Result<WitnessPolicy, PolicyError>,
) -> Decision<Option<WitnessPolicy>> {
    if settings.policy.is_empty() {
        return Ok(None);
    }
    let policy = read(&settings.policy);
    let policy = policy.map_err(|error| CommandRefusal::invalid(format!("the policy: {error}")))?;
    Ok(Some(policy))
}

impl State {
    fn change_witnesses(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ChangeWitnesses,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_WITNESSES)?;
        let (before, after) = self.witnesses.witness_settings_around(body);
        let policy = self.check_witness_settings(context.now, &before, &after)?;
        let mode = after.mode();
        let is_asked_anew = after.policy != before.policy || before.mode() == WitnessMode::Off;
        self.witnesses.record.settings = Some(after);
        self.witnesses.policy = policy;
        if mode == WitnessMode::Off || is_asked_anew {
            let last = self.audit.last_checkpoint.as_ref();
            self.witnesses.reset(context.now, last);
        }
        if mode != WitnessMode::Strict {
            self.witnesses.new_entries.clear();
        }
        let subject = format!("witnesses/{}", witness_mode_name(mode));
        self.append_leaf(
            context,
            leaf_with_subject(context, "witnesses.change", subject),
        );
        context.emit(Event::SettingsChanged);
        Ok(CommandResult::default())
    }

    fn check_witness_settings(
        &self,
        now: Timestamp,
        before: &WitnessSettings,
        after: &WitnessSettings,
    ) -> Decision<Option<WitnessPolicy>> {
        let Ok(mode) = WitnessMode::try_from(after.mode) else {
            return Err(CommandRefusal::invalid("the mode is unknown"));
        };
        if !MISSING_QUORUM_LIMIT_RANGE.contains(&after.limit_seconds) {
            return Err(CommandRefusal::invalid(
                "the limit is not from 10 s to 24 h",
            ));
        }
        if after.grace_seconds > GRACE_MAX {
            return Err(CommandRefusal::invalid("the grace is longer than 180 days"));
        }
        // Earlier releases support only Ed25519 keys.
        let read: fn(&[u8]) -> _ = match self.format_version() >= FORMAT_RELEASE_0_3 {
            true => WitnessPolicy::parse,
            false => WitnessPolicy::parse_ed25519_only,
        };
        let policy = parse(after, read)?;
        if after.policy != before.policy {
            self.check_policy(policy.as_ref())?;
        }
        if mode != WitnessMode::Off && policy.is_none() {
            return Err(CommandRefusal::invalid(
                "there is no policy that names witnesses",
            ));
        }
        // Strict mode refuses SVIDs without a quorum, so require evidence that the witnesses cosign before enabling it.
        let is_proved = after.policy == before.policy
            && before.mode() == WitnessMode::Observe
            && self.witnesses.record.quorum_at_ms > 0
            && self.witnesses.missing_for(now).as_secs() <= after.limit_seconds;
        if mode == WitnessMode::Strict && before.mode() != WitnessMode::Strict && !is_proved {
            return Err(CommandRefusal::strict_without_quorum());
        }
        Ok(policy)
    }

    /// Checks that this cluster supports a new policy.
    fn check_policy(&self, policy: Option<&WitnessPolicy>) -> Decision<()> {
        let Some(policy) = policy else {
            return Ok(());
        };
        if !policy.needs_witnesses() {
            return Err(CommandRefusal::invalid("the policy needs no witness"));
        }
        if let Some(witness) = policy.witnesses().iter().find(|it| it.url.is_none()) {
            let detail = format!("the policy has no URL for the witness {}", witness.name);
            return Err(CommandRefusal::invalid(detail));
        }
        let verifier = self.log_verifier().ok_or_else(not_initialized_refusal)?;
        let mut logs = policy.logs().iter();
        if !policy.logs().is_empty() && !logs.any(|log| log.key == *verifier) {
            let detail = format!("the policy lists other logs than this one, {verifier}");
            return Err(CommandRefusal::invalid(detail));
        }
        Ok(())
    }

    /// Like a checkpoint, this appends no leaf on success.
    fn record_cosignatures(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordCosignatures,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_WITNESSES)?;
        let (checkpoint, judgement) = self.check_cosignatures(context.now, body)?;
        let size = checkpoint.size;
        let absences = body.absences.iter();
        let absences = absences.map(|it| (it.witness.as_str(), it.problem.as_str()));
        let was_missing = self.witnesses.missing_for(context.now);
        self.witnesses.report(&judgement, &absences.collect(), size);
        let record = &mut self.witnesses.record;
        let is_newer = record.shown.as_ref().is_none_or(|shown| {
            let has_quorum = record.quorum_at_ms > 0 && record.quorum_size == shown.size;
            size > shown.size || (size == shown.size && (judgement.meets_quorum || !has_quorum))
        });
        if judgement.meets_quorum {
            record.quorum_at_ms = context.now.unix_millis();
            record.quorum_size = size;
            self.witnesses.new_entries.clear();
        }
        if is_newer && (judgement.meets_quorum || was_missing > PUBLISH_WITHOUT_QUORUM_AFTER) {
            record.shown = Some(checkpoint);
            context.emit(Event::CheckpointSigned);
        }
        Ok(CommandResult::default())
    }

    /// Verifies a cosigned checkpoint, and drops all signatures except those of the log and the policy's witnesses.
    fn check_cosignatures(
        &self,
        now: Timestamp,
        body: &RecordCosignatures,
    ) -> Decision<(Checkpoint, PolicyEvaluation)> {
        let policy = match (self.witnesses.mode(), &self.witnesses.policy) {
            (WitnessMode::Observe | WitnessMode::Strict, Some(policy)) => policy,
            // The settings changed while the witnesses were being contacted.
            _ => return Err(CommandRefusal::new(Refusal::Stale, "no witness is asked")),
        };
        let verifier = self.log_verifier().ok_or_else(not_initialized_refusal)?;
        let opened = mintmark_tlog::Checkpoint::open(&body.note, verifier)
            .map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let root = self.audit.root_at_size(opened.size);
        let last = self.latest_checkpoint().map_or(0, |last| last.size);
        if opened.size > last || root.is_some_and(|root| root != opened.root) {
            return Err(CommandRefusal::invalid(
                "the note is not about a checkpoint here",
            ));
        }
        if opened.size < self.witnesses.record.quorum_size {
            let detail = "a quorum has cosigned a later checkpoint";
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        let note = SignedNote::parse(&body.note).ok().and_then(|note| {
            note.filter_signatures(|line| {
                let is_log = line.name == verifier.name() && line.key_id == verifier.key_id();
                let mut witnesses = policy.witnesses().iter();
                is_log || witnesses.any(|witness| witness.key.matches_name_and_key_id(line))
            })
        });
        let note = note.ok_or_else(|| CommandRefusal::invalid("the note has no signature"))?;
        let judgement = policy.evaluate(&note);
        let judgement = judgement.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let checkpoint = Checkpoint {
            size: opened.size,
            root: opened.root.to_vec(),
            note: note.to_string(),
            signed_at_ms: now.unix_millis(),
        };
        Ok((checkpoint, judgement))
    }
}

/// Read access to the state of witnesses.
impl State {
    /// Returns the status of the witnesses, or `None` if they were never configured.
    #[must_use]
    pub fn witness_status(&self) -> Option<&Witnessing> {
        let record = &self.witnesses.record;
        record.settings.as_ref().map(|_| record)
    }

    /// Returns the witness policy, or `None` while witnessing is off.
    #[must_use]
    pub fn witness_policy(&self) -> Option<&WitnessPolicy> {
        let policy = self.witnesses.policy.as_ref();
        policy.filter(|_| self.witnesses.mode() != WitnessMode::Off)
    }

    /// Returns how long the quorum has been missing, or `None` while witnessing is off.
    #[must_use]
    pub fn quorum_missing_duration(&self, now: Timestamp) -> Option<Duration> {
        self.witness_policy()?;
        Some(self.witnesses.missing_for(now.max(self.now)))
    }

    /// Returns the checkpoint that is served to readers, with cosignatures if witnessing is on.
    #[must_use]
    pub fn published_checkpoint(&self) -> Option<&Checkpoint> {
        let shown = self.witnesses.record.shown.as_ref();
        shown.or(self.audit.last_checkpoint.as_ref())
    }
}
