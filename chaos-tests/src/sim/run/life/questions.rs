//! An answer about history is complete, or says what it lacks.
//!
//! The auditor remembers a few SVIDs from each step, and later looks them up by serial number and by time.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;

use super::Checked;
use crate::oracle::Oracle;
use crate::sim::archive::BUNDLE_WIDTH;
use crate::sim::run::Simulation;

const COMPLETE: &str = "an answer about history is complete, or says what it lacks";

#[derive(Default)]
pub(super) struct Questions(Vec<Leaf>);

impl Questions {
    /// The newest SVID is the most likely to be lost in a restore.
    pub(super) fn add_from(&mut self, oracle: &Oracle, draws: &mut SmallRng) {
        let (mut issued, mut next_ms) = (Vec::new(), i64::MAX);
        for event in oracle.longest_log().collect::<Vec<_>>().into_iter().rev() {
            // If a restore loses an event that a wrong clock has postdated, no server can know its recorded time.
            next_ms = next_ms.min(event.time_ms);
            let is_svid = event
                .issuance
                .as_ref()
                .is_some_and(|one| one.kind == "x509");
            if is_svid && event.decision == "accepted" && event.time_ms == next_ms {
                issued.push(event);
            }
        }
        self.0.extend(
            issued
                .choose(draws)
                .into_iter()
                .chain(issued.first())
                .cloned(),
        );
    }
}

impl Simulation<'_> {
    pub(super) fn ask_about_history(&mut self) -> Checked {
        let asked = self
            .life
            .questions
            .0
            .choose_multiple(&mut self.life.draws, 3);
        for event in asked.cloned().collect::<Vec<_>>() {
            let serial = hex::encode(&event.issuance.as_ref().unwrap().serial);
            let at = Timestamp::from_unix_millis(event.time_ms + 1_000);
            for query in [
                format!("list --serial {serial}"),
                format!("who-held {} --at {at}", event.subject),
            ] {
                let server = self.running_server()?;
                let answer =
                    self.run_command(&server, &format!("mintmark audit {query} -o json"))?;
                let is_found = answer
                    .stdout
                    .to_lowercase()
                    .contains(serial.trim_start_matches('0'));
                let names_gap = answer.stderr.contains("this result may be incomplete")
                    || answer
                        .error
                        .as_ref()
                        .is_some_and(|error| error.contains("MM-1405"));
                if !is_found && (self.is_retained(&event) || !names_gap) {
                    let seen = format!(
                        "`{query}` omits event {}, and says {:?} and {:?}",
                        event.index, answer.stderr, answer.error
                    );
                    return Err(self.violation(COMPLETE, seen));
                }
            }
        }
        Ok(())
    }

    /// A warning does not excuse the omission of such an event.
    fn is_retained(&self, event: &Leaf) -> bool {
        let dropped = self.read_state(|state| state.audit_storage().dropped);
        let oracle = &self.world.lock().oracle;
        event.index >= dropped
            && !oracle
                .lost_bundles
                .contains(&(event.index / BUNDLE_WIDTH as u64))
            && oracle.longest_log().any(|logged| logged == *event)
    }
}
