//! The representation of an incident in command output and evidence files.

use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{Incident, IncidentDuty};

pub fn describe(incident: &Incident, now: Timestamp) -> Record {
    let (mut duties, mut duty_lines) = (Vec::new(), Vec::new());
    for duty in &incident.duties {
        let (state, due) = (duty_state(duty, now), format_unix_millis(duty.due_at_ms));
        let done = format_optional_unix_millis(duty.done_at_ms);
        duties.push(record! { "duty": duty.name; "state": state; "due_at": due; "done_at": done => optional });
        let done = done.map_or_else(String::new, |done| format!(" at {done}"));
        duty_lines.push(format!("{} {state}{done}, due {due}", duty.name));
    }
    let (mut notes, mut note_lines) = (Vec::new(), Vec::new());
    for note in &incident.notes {
        let time = format_unix_millis(note.time_ms);
        notes.push(record! { "time": time; "by": note.by; "text": note.text });
        note_lines.push(format!("{time} {} ({})", note.text, note.by));
    }
    let is_open = incident.closed_at_ms == 0;
    // Closing an incident does not discharge its duties.
    let pending = incident.duties.iter().filter(|duty| duty.done_at_ms == 0);
    let next = pending.min_by_key(|duty| duty.due_at_ms).map(|duty| {
        let is_overdue = duty.due_at_ms < now.unix_millis();
        let mark = if is_overdue { " (overdue)" } else { "" };
        format!("{} {}{mark}", duty.name, format_unix_millis(duty.due_at_ms))
    });
    record! {
        "number": incident.number => column("NUMBER"), label("incident");
        "text": incident.text => label("text");
        "state": if is_open { "open" } else { "closed" } => column("STATE"), label("state");
        "aware_at": format_unix_millis(incident.aware_at_ms) => column("NOTICED"), label("noticed");
        "opened_at": format_unix_millis(incident.opened_at_ms);
        "closed_at": format_optional_unix_millis(incident.closed_at_ms) => optional;
        "duties": duties => label("duties"), text(duty_lines.join("\n"));
        "notes": notes => label("notes"), text(note_lines.join("\n")), names;
        _: next => column("NEXT DEADLINE");
        _: incident.text => column("TEXT");
    }
}

fn duty_state(duty: &IncidentDuty, now: Timestamp) -> &'static str {
    match duty.done_at_ms {
        0 if duty.due_at_ms < now.unix_millis() => "overdue",
        0 => "to do",
        done if done > duty.due_at_ms => "done late",
        _ => "done",
    }
}
