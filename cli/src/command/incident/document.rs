//! The form of an incident in output and in evidence files.

use mintmark_cli_common::output::TableRow;
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{Incident, IncidentDuty};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct IncidentDocument {
    number: u64,
    text: String,
    state: &'static str,
    aware_at: String,
    opened_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    closed_at: Option<String>,
    duties: Vec<DutyDocument>,
    notes: Vec<NoteDocument>,
}

#[derive(Debug, Serialize)]
struct DutyDocument {
    duty: String,
    state: &'static str,
    due_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    done_at: Option<String>,
}

#[derive(Debug, Serialize)]
struct NoteDocument {
    time: String,
    by: String,
    text: String,
}

impl IncidentDocument {
    pub fn new(incident: &Incident, now: Timestamp) -> Self {
        let duty = |duty: &IncidentDuty| DutyDocument {
            duty: duty.name.clone(),
            state: match duty.done_at_ms {
                0 if duty.due_at_ms < now.unix_millis() => "overdue",
                0 => "to do",
                done if done > duty.due_at_ms => "done late",
                _ => "done",
            },
            due_at: format_unix_millis(duty.due_at_ms),
            done_at: format_optional_unix_millis(duty.done_at_ms),
        };
        let notes = incident.notes.iter().map(|note| NoteDocument {
            time: format_unix_millis(note.time_ms),
            by: note.by.clone(),
            text: note.text.clone(),
        });
        Self {
            number: incident.number,
            text: incident.text.clone(),
            state: if incident.closed_at_ms == 0 {
                "open"
            } else {
                "closed"
            },
            aware_at: format_unix_millis(incident.aware_at_ms),
            opened_at: format_unix_millis(incident.opened_at_ms),
            closed_at: format_optional_unix_millis(incident.closed_at_ms),
            duties: incident.duties.iter().map(duty).collect(),
            notes: notes.collect(),
        }
    }

    /// Returns the labelled fields for human-readable output.
    pub fn fields(&self) -> Vec<(&'static str, String)> {
        let duties = self.duties.iter().map(|one| match &one.done_at {
            Some(done) => format!("{} {} at {done}, due {}", one.duty, one.state, one.due_at),
            None => format!("{} {}, due {}", one.duty, one.state, one.due_at),
        });
        let notes = self
            .notes
            .iter()
            .map(|one| format!("{} {} ({})", one.time, one.text, one.by));
        vec![
            ("incident", self.number.to_string()),
            ("text", self.text.clone()),
            ("state", self.state.to_owned()),
            ("noticed", self.aware_at.clone()),
            ("duties", duties.collect::<Vec<_>>().join("\n")),
            ("notes", notes.collect::<Vec<_>>().join("\n")),
        ]
    }

    /// Formats the next deadline of an open incident.
    fn next_deadline(&self) -> String {
        let open = self.duties.iter().filter(|duty| duty.done_at.is_none());
        let next = open.min_by_key(|duty| &duty.due_at);
        match next.filter(|_| self.closed_at.is_none()) {
            Some(duty) => format!("{} {}", duty.duty, duty.due_at),
            None => "-".to_owned(),
        }
    }
}

impl TableRow for IncidentDocument {
    fn column_titles(_wide: bool) -> Vec<&'static str> {
        vec!["NUMBER", "STATE", "NOTICED", "NEXT DEADLINE", "TEXT"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![
            self.number.to_string(),
            self.state.to_owned(),
            self.aware_at.clone(),
            self.next_deadline(),
            self.text.clone(),
        ]
    }
}
