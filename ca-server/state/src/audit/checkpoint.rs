//! Accepts signed checkpoints of the audit log into the replicated state.
//!
//! A checkpoint is accepted only if it is signed by the log's key, is larger than the previous checkpoint, and matches
//! the tree's root at that size. Each checkpoint therefore extends all earlier ones. Cosignatures are handled in
//! `witnesses`.

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CommandResult, Refusal, SignCheckpoint};
use mintmark_proto::mintmark::state::v1::Checkpoint;

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::event::Event;
use crate::core::format::FORMAT_FIRST;
use crate::core::refusals::{CommandRefusal, Decision, not_initialized_refusal};

impl State {
    /// Appends no leaf on success; otherwise signing the tree would grow it.
    fn sign_checkpoint(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &SignCheckpoint,
    ) -> Decision<CommandResult> {
        let mut checkpoint = body.checkpoint.clone().unwrap_or_default();
        self.check_checkpoint(&checkpoint)?;
        checkpoint.signed_at_ms = context.now.unix_millis();
        self.witnesses.record_checkpoint(context.now, &checkpoint);
        self.audit.last_checkpoint = Some(checkpoint);
        context.emit(Event::CheckpointSigned);
        Ok(CommandResult::default())
    }

    fn check_checkpoint(&self, asked: &Checkpoint) -> Decision<()> {
        let root = parse_sha256("root", &asked.root)?;
        let last = self.latest_checkpoint().map_or(0, |last| last.size);
        if asked.size <= last {
            let detail = format!("a checkpoint of {last} leaves is signed already");
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        match self.audit.root_at_size(asked.size) {
            Some(known) if known == root => {}
            Some(_) => {
                return Err(CommandRefusal::invalid(
                    "the tree had another root at that size",
                ));
            }
            None if asked.size > self.audit_size() => {
                return Err(CommandRefusal::invalid("the tree is not that large"));
            }
            None => {
                let detail = "the root at that size is no longer remembered";
                return Err(CommandRefusal::new(Refusal::Stale, detail));
            }
        }
        let verifier = self.log_verifier().ok_or_else(not_initialized_refusal)?;
        let opened = mintmark_tlog::Checkpoint::open(&asked.note, verifier)
            .map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        if opened.size != asked.size || opened.root != root {
            return Err(CommandRefusal::invalid("the note is about another tree"));
        }
        Ok(())
    }
}

impl ReplicatedCommand for SignCheckpoint {
    const APPLY: Apply<Self> = State::sign_checkpoint;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let size = self.checkpoint.as_ref().map_or(0, |signed| signed.size);
        leaf_with_subject(context, "checkpoint.sign", format!("size/{size}"))
    }
}
