//! Verifies that enough witnesses have cosigned a checkpoint.
//!
//! The policy (`mintmark_tlog::witness_policy`) always comes from the user, never from the log.

use std::path::Path;

use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_tlog::note::{NoteVerifier, SignedNote};
use mintmark_tlog::witness_policy::WitnessPolicy;
use serde::Serialize;

use crate::signed_log::tampered_log_error;

/// The cosignatures that a checkpoint requires in addition to the log's signature. None are required by default.
#[derive(Debug, Default)]
pub struct WitnessQuorum(Option<WitnessPolicy>);

/// A cosigning witness, as shown in the output.
#[derive(Debug, Clone, Serialize)]
pub struct Cosigner {
    name: String,
    cosigned_at: String,
}

impl WitnessQuorum {
    /// Parses the content of a policy file.
    pub fn parse(path: &Path, content: &[u8]) -> Result<Self, Failure> {
        let policy = WitnessPolicy::parse(content).map_err(|error| {
            let what = format!("{} is not a valid witness policy", path.display());
            Failure::new(code::LOG_POLICY_INVALID, what).with_cause(&error)
        })?;
        Ok(Self(Some(policy)))
    }

    /// Returns the log's key if the policy lists exactly one log.
    pub fn log_key(&self) -> Option<&NoteVerifier> {
        match self.0.as_ref()?.logs() {
            [log] => Some(&log.key),
            _ => None,
        }
    }

    /// Checks a checkpoint against the policy and returns its cosigners, or `None` if there is no policy.
    pub fn check(
        &self,
        note: &str,
        log_verifier: &NoteVerifier,
    ) -> Result<Option<Vec<Cosigner>>, Failure> {
        let Some(policy) = &self.0 else {
            return Ok(None);
        };
        let mut logs = policy.logs().iter();
        if !policy.logs().is_empty() && !logs.any(|one| one.key == *log_verifier) {
            let what = format!("the policy does not accept the log {}", log_verifier.name());
            return Err(Failure::new(code::LOG_NOT_IN_POLICY, what));
        }
        let wrong = |error: &dyn std::error::Error| {
            tampered_log_error("the checkpoint's cosignatures do not verify").with_cause(error)
        };
        let note = SignedNote::parse(note).map_err(|error| wrong(&error))?;
        let judgement = policy.evaluate(&note).map_err(|error| wrong(&error))?;
        let (mut cosigners, mut missing) = (Vec::new(), Vec::new());
        for (witness, time) in policy.witnesses().iter().zip(&judgement.cosignature_times) {
            let name = witness.name.clone();
            match time.and_then(|time| i64::try_from(time).ok()) {
                Some(time) => cosigners.push(Cosigner {
                    name,
                    cosigned_at: Timestamp::from_unix_secs(time).to_string(),
                }),
                None => missing.push(name),
            }
        }
        if judgement.meets_quorum {
            return Ok(Some(cosigners));
        }
        let what = "too few witnesses have cosigned the checkpoint";
        let missing = format!("no cosignature from {}", missing.join(", "));
        Err(Failure::new(code::TOO_FEW_WITNESSES, what).with_reason(missing))
    }
}

/// Lists the cosigners, one per line.
pub fn format_cosigners(cosigners: &[Cosigner]) -> String {
    let names = cosigners
        .iter()
        .map(|one| format!("{} at {}", one.name, one.cosigned_at));
    match names.collect::<Vec<_>>().join("\n") {
        none if none.is_empty() => "none, and none is needed".to_owned(),
        names => names,
    }
}

#[cfg(test)]
mod tests {
    use mintmark_client::failure::Exit;
    use mintmark_tlog::Checkpoint;
    use mintmark_tlog::cosignature::WitnessSigner;
    use mintmark_tlog::note::NoteSigner;

    use super::*;

    fn log(name: &str) -> NoteSigner {
        NoteSigner::from_seed(name, &[9; 32]).unwrap()
    }

    fn witness(seed: u8) -> WitnessSigner {
        WitnessSigner::from_seed("w", &[seed; 32]).unwrap()
    }

    /// Two witnesses of whom both are needed.
    fn quorum() -> WitnessQuorum {
        let text = format!(
            "log {}\nwitness one {}\nwitness two {}\ngroup both all one two\nquorum both\n",
            log("log").verifier(),
            witness(1).key(),
            witness(2).key()
        );
        WitnessQuorum(Some(WitnessPolicy::parse(text.as_bytes()).unwrap()))
    }

    fn cosigned_by(seeds: &[u8]) -> String {
        let checkpoint = Checkpoint {
            origin: "log".to_owned(),
            size: 3,
            root: [7; 32],
        };
        let note = log("log").sign(&checkpoint.to_text()).unwrap();
        let note = seeds.iter().fold(note, |mut note, seed| {
            let signed = witness(*seed).cosign(&note, 60).unwrap();
            assert!(note.merge(&signed.1));
            note
        });
        note.to_string()
    }

    #[test]
    fn a_missing_witness_is_named_and_ends_with_exit_code_8() {
        let (quorum, key) = (quorum(), log("log").verifier().clone());
        assert_eq!(quorum.log_key(), Some(&key));
        let found = quorum.check(&cosigned_by(&[1, 2]), &key).unwrap();
        let shown = format_cosigners(&found.unwrap());
        assert_eq!(
            shown,
            "one at 1970-01-01T00:01:00Z\ntwo at 1970-01-01T00:01:00Z"
        );
        let failure = quorum.check(&cosigned_by(&[1]), &key).unwrap_err();
        assert_eq!(failure.exit(), Exit::Unhealthy);
        assert_eq!(failure.reason(), "no cosignature from two");
    }

    #[test]
    fn a_log_that_the_policy_does_not_name_is_refused() {
        let other = log("other").verifier().clone();
        let failure = quorum().check(&cosigned_by(&[1, 2]), &other).unwrap_err();
        assert!(failure.to_string().contains("MM-3567"), "{failure}");
        let nothing = WitnessQuorum(None).check("no note", &other);
        assert!(nothing.unwrap().is_none());
    }
}
