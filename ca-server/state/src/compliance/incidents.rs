//! Incidents with their notes and notification deadlines.
//!
//! Deadlines never change. The only change allowed to a closed incident is marking one of its duties as done. The list
//! of incidents is bounded, and only closed incidents are evicted from it. Operators send the notifications themselves,
//! and export evidence with `mintmark incident export`.

use std::time::Duration;

pub use mintmark_governance::incident::NotificationDuty;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{ChangeIncident, CommandResult, OpenIncident};
use mintmark_proto::mintmark::state::v1::{Incident, IncidentDuty, IncidentNote, Incidents};

use crate::State;
use crate::audit::actor_text;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, ISSUANCE_CLOCK_SKEW_MAX, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::{FORMAT_DUTIES_AFTER_CLOSING, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of stored incidents.
pub const INCIDENTS_MAX: usize = 200;
/// Maximum number of notes per incident.
pub const INCIDENT_NOTES_MAX: usize = 100;
/// Maximum length of a description or note in bytes.
pub const INCIDENT_TEXT_MAX: usize = 500;

/// How long a missed deadline of a closed incident stays in the metrics. Without a limit, an upgrade would raise an alert
/// for every incident that was ever closed with an open duty.
const CLOSED_DEADLINE_ALERT_PERIOD: Duration = Duration::from_hours(7 * 24);

/// All incidents, oldest first.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct IncidentList {
    last_number: u64,
    incidents: Vec<Incident>,
}

impl From<Option<Incidents>> for IncidentList {
    fn from(wire: Option<Incidents>) -> Self {
        let Incidents {
            last_number,
            incidents,
        } = wire.unwrap_or_default();
        Self {
            last_number,
            incidents,
        }
    }
}

impl IncidentList {
    pub(crate) fn encode(&self) -> Option<Incidents> {
        (self.last_number > 0).then(|| Incidents {
            last_number: self.last_number,
            incidents: self.incidents.clone(),
        })
    }

    /// Drops the oldest closed incident if the list is full. If `spares_duties` is set, incidents with open duties are
    /// dropped last.
    fn make_room(&mut self, spares_duties: bool) -> Decision<()> {
        if self.incidents.len() < INCIDENTS_MAX {
            return Ok(());
        }
        let has_duties = |one: &Incident| one.duties.iter().any(|duty| duty.done_at_ms == 0);
        let all = self.incidents.iter().enumerate();
        let closed = all.filter(|(_, one)| one.closed_at_ms != 0);
        let closed = closed.min_by_key(|(_, one)| spares_duties && has_duties(one));
        let (closed, _) = closed.ok_or_else(|| CommandRefusal::incidents_full(INCIDENTS_MAX))?;
        self.incidents.remove(closed);
        Ok(())
    }
}

impl State {
    fn keeps_duties_after_closing(&self) -> bool {
        self.format_version() >= FORMAT_DUTIES_AFTER_CLOSING
    }

    fn open_incident(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &OpenIncident,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let asked = body.incident.clone().unwrap_or_default();
        check_text(&asked.text)?;
        let latest = context.now.saturating_add(ISSUANCE_CLOCK_SKEW_MAX);
        if asked.aware_at_ms <= 0 || asked.aware_at_ms > latest.unix_millis() {
            return Err(CommandRefusal::invalid(
                "aware_at must be the time when the incident was detected, and must not be in the future",
            ));
        }
        let duties = checked_duties(&asked)?;
        let spares_duties = self.keeps_duties_after_closing();
        self.incidents.make_room(spares_duties)?;
        let number = self.incidents.last_number.saturating_add(1);
        self.incidents.last_number = number;
        self.incidents.incidents.push(Incident {
            number,
            text: asked.text,
            aware_at_ms: asked.aware_at_ms,
            opened_at_ms: context.now.unix_millis(),
            duties,
            notes: Vec::new(),
            closed_at_ms: 0,
        });
        let subject = incident_leaf_subject(number);
        self.append_leaf(
            context,
            leaf_with_subject(context, "incident.open", subject),
        );
        Ok(CommandResult::default())
    }

    fn change_incident(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ChangeIncident,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let number = body.number;
        let completes_duty = !body.done_duty.is_empty() && !body.close;
        let is_allowed_after_closing = completes_duty && self.keeps_duties_after_closing();
        let mut all = self.incidents.incidents.iter_mut();
        let incident = all.find(|one| one.number == number);
        let incident = incident.ok_or_else(|| CommandRefusal::no_incident(number))?;
        if incident.closed_at_ms != 0 && !is_allowed_after_closing {
            return Err(CommandRefusal::incident_closed(number));
        }
        if body.note.is_empty() && body.done_duty.is_empty() && !body.close {
            return Err(CommandRefusal::invalid("there is nothing to change"));
        }
        let now_ms = context.now.unix_millis();
        if !body.note.is_empty() {
            check_text(&body.note)?;
            if incident.notes.len() >= INCIDENT_NOTES_MAX {
                return Err(CommandRefusal::incident_notes_full(
                    number,
                    INCIDENT_NOTES_MAX,
                ));
            }
        }
        if !body.done_duty.is_empty() {
            let mut duties = incident.duties.iter_mut();
            let is_open =
                |duty: &&mut IncidentDuty| duty.name == body.done_duty && duty.done_at_ms == 0;
            let duty = duties.find(is_open);
            let duty = duty.ok_or_else(|| CommandRefusal::no_open_duty(number, &body.done_duty))?;
            duty.done_at_ms = now_ms;
        }
        if !body.note.is_empty() {
            incident.notes.push(IncidentNote {
                time_ms: now_ms,
                by: actor_text(context.actor),
                text: body.note.clone(),
            });
        }
        let action = match (body.close, body.done_duty.is_empty()) {
            (true, _) => "incident.close",
            (false, false) => "incident.notify",
            (false, true) => "incident.note",
        };
        if body.close {
            incident.closed_at_ms = now_ms;
        }
        let leaf = Leaf {
            reason: body.done_duty.clone(),
            ..leaf_with_subject(context, action, incident_leaf_subject(number))
        };
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }
}

fn check_text(text: &str) -> Decision<()> {
    if text.trim().is_empty() || text.len() > INCIDENT_TEXT_MAX || text.contains(char::is_control) {
        let detail =
            format!("incident text must be a single line of at most {INCIDENT_TEXT_MAX} bytes");
        return Err(CommandRefusal::invalid(detail));
    }
    Ok(())
}

/// Checks that each duty is known, appears once, and is due after the incident was noticed.
fn checked_duties(incident: &Incident) -> Decision<Vec<IncidentDuty>> {
    let mut duties: Vec<IncidentDuty> = Vec::new();
    for asked in &incident.duties {
        let is_new = duties.iter().all(|duty| duty.name != asked.name);
        if NotificationDuty::from_name(&asked.name).is_none() || !is_new {
            let names = NotificationDuty::ALL.map(NotificationDuty::name).join(", ");
            return Err(CommandRefusal::invalid(format!(
                "duties must be among {names}, without duplicates"
            )));
        }
        if asked.due_at_ms <= incident.aware_at_ms {
            return Err(CommandRefusal::invalid("a deadline must be after aware_at"));
        }
        duties.push(IncidentDuty {
            done_at_ms: 0,
            ..asked.clone()
        });
    }
    Ok(duties)
}

pub(crate) fn incident_leaf_subject(number: u64) -> String {
    format!("incident/{number}")
}

/// Read access to incidents.
impl State {
    /// Iterates over the stored incidents, oldest first.
    pub fn incidents(&self) -> impl ExactSizeIterator<Item = &Incident> {
        self.incidents.incidents.iter()
    }

    /// Returns the outstanding notifications to alert on, as (incident number, duty, deadline).
    pub fn pending_notification_duties(
        &self,
    ) -> impl Iterator<Item = (u64, NotificationDuty, Timestamp)> {
        // In earlier formats, there was no way to clear an alert for a closed incident.
        let includes_closed = self.keeps_duties_after_closing();
        let oldest = self.last_command_time();
        let oldest_ms = oldest
            .saturating_sub(CLOSED_DEADLINE_ALERT_PERIOD)
            .unix_millis();
        self.incidents().flat_map(move |incident| {
            let is_open = incident.closed_at_ms == 0;
            let duties = incident.duties.iter().filter(move |duty| {
                duty.done_at_ms == 0 && (is_open || includes_closed && duty.due_at_ms > oldest_ms)
            });
            duties.filter_map(move |duty| {
                let due = Timestamp::from_unix_millis(duty.due_at_ms);
                Some((
                    incident.number,
                    NotificationDuty::from_name(&duty.name)?,
                    due,
                ))
            })
        })
    }
}

impl ReplicatedCommand for OpenIncident {
    const APPLY: Apply<Self> = State::open_incident;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "incident.open", String::new())
    }
}

impl ReplicatedCommand for ChangeIncident {
    const APPLY: Apply<Self> = State::change_incident;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "incident.change",
            incident_leaf_subject(self.number),
        )
    }
}
