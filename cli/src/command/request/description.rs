//! Describes an approval request and its action.

use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_client::notice::to_one_line;
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_proto::code;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, Obstacle};
use mintmark_proto::mintmark::raft::v1::CommandResult;
use mintmark_records::request_text::describe_request;
use prost::Message as _;

pub fn describe(request: &ActionRequest) -> Record {
    let state = state_name(request);
    let is_open = state == "open";
    let action = words(request).unwrap_or_else(|_| vec!["unknown to this version".to_owned()]);
    let (given, needed) = (request.approvals.len(), request.approvals_needed);
    let (mut approvals, mut lines) = (Vec::new(), vec![format!("{given} of {needed}")]);
    for one in &request.approvals {
        let at = format_unix_millis(one.at_ms);
        approvals.push(record! { "operator": one.operator; "at": at; "leaf": one.leaf_index });
        lines.push(format!("{} at {at}", one.operator));
    }
    let expires_at = format_unix_millis(request.expires_at_ms);
    let due_at = format_optional_unix_millis(request.due_at_ms);
    let confirm_by = format_optional_unix_millis(request.confirm_by_ms);
    record! {
        "id": request.id => column("ID"), label("request");
        "state": state => column("STATE"), label("state");
        "action": action => column("ACTION"), label("action"), cell(headline(&action));
        "requester": request.requester => label("asked by"), names;
        "reason": request.reason => omit_empty, wide("REASON"), optional_label("reason");
        "opened_at": format_unix_millis(request.opened_at_ms) => label("opened");
        _: lines => column("APPROVALS"), label("approvals"), cell(format!("{given}/{needed}")), names;
        // For an emergency action, the table shows the confirmation deadline.
        "expires_at": expires_at => column("EXPIRES"), cell(confirm_by.as_ref().unwrap_or(&expires_at));
        _: request.requester => column("ASKED BY"), names;
        "approvals": approvals;
        "approvals_needed": needed;
        "due_at": due_at => optional;
        "confirm_by": confirm_by => optional;
        _: is_open.then_some(&expires_at) => optional_label("expires");
        _: due_at.filter(|_| is_open).map(|due| format!("at {due}, unless denied")) => optional_label("done by itself");
        _: confirm_by.map(|end| format!("by {end}")) => optional_label("to be confirmed");
        "ended_by": request.ended_by => omit_empty, optional_label("denied by"), names;
        "failure": failure_reason(request) => optional, optional_label("failed because");
        "emergency": request.emergency;
    }
}

/// Returns the reason why the cluster refused an approved action.
pub fn failure_reason(request: &ActionRequest) -> Option<String> {
    if request.state() != RequestState::Failed {
        return None;
    }
    let result = CommandResult::decode(&*request.result).ok()?;
    let mut details = result
        .items
        .iter()
        .map(|item| &item.detail)
        .chain([&result.detail]);
    details
        .find(|detail| !detail.is_empty())
        .map(|detail| to_one_line(detail))
}

/// Describes a request. If one of `obstacles` applies to the request, the description includes the reason why it cannot
/// succeed.
pub fn describe_checked(request: &ActionRequest, obstacles: &[Obstacle]) -> Record {
    let own = obstacles.iter().find(|one| one.request_id == request.id);
    describe(request).and(record! {
        "obstacle": own.map(|one| to_one_line(&one.problem)) => optional, optional_label("cannot succeed");
        "next_step": own.map(|one| to_one_line(&one.next_step)) => optional, optional_label("next");
    })
}

/// Summarizes an action for a table cell. The summary of an entry change is only meaningful with the second line
/// included, and settings and policies are too long to show in full.
fn headline(action: &[String]) -> String {
    let is_entry = |line: &&String| line.starts_with("spiffe://");
    match action {
        [first, entry, more @ ..] if is_entry(&entry) => match more.iter().filter(is_entry).count()
        {
            0 => format!("{first} {entry}"),
            count => format!("{first} {entry}, and {count} more"),
        },
        [first, ..] => first.clone(),
        [] => String::new(),
    }
}

pub fn state_name(request: &ActionRequest) -> &'static str {
    if request.confirm_by_ms != 0 {
        return "unconfirmed";
    }
    match request.state() {
        RequestState::Unspecified => "unknown",
        RequestState::Open => "open",
        RequestState::Approved => "approved",
        RequestState::Done => "done",
        RequestState::Failed => "failed",
        RequestState::Denied => "denied",
        RequestState::Expired => "expired",
        RequestState::Void => "void",
    }
}

/// Builds the description of a request from the bytes that approvers sign. User-supplied text is escaped to prevent
/// line injection.
pub fn words(request: &ActionRequest) -> Result<Vec<String>, Failure> {
    let lines = describe_request(&request.action, &request.changes);
    let lines = lines.map(|lines| lines.iter().map(|line| to_one_line(line)).collect());
    lines.ok_or_else(|| {
        let what = "this version does not support the requested action";
        Failure::new(code::ACTION_UNKNOWN, what)
            .with_next_step("use the same version as the servers: see `mintmark cluster status`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_request_shows_the_refusal() {
        let result = CommandResult {
            detail: "too late".to_owned(),
            ..CommandResult::default()
        };
        let mut request = ActionRequest {
            result: result.encode_to_vec(),
            ..ActionRequest::default()
        };
        assert_eq!(failure_reason(&request), None);
        request.set_state(RequestState::Failed);
        assert_eq!(failure_reason(&request).unwrap(), "too late");
    }

    #[test]
    fn a_request_that_this_version_does_not_know_is_not_shown_as_something_else() {
        let request = ActionRequest {
            action: vec![0xff],
            ..ActionRequest::default()
        };
        assert_eq!(words(&request).unwrap_err().code(), code::ACTION_UNKNOWN);
    }

    #[test]
    fn a_list_says_which_entry_a_request_is_about() {
        let cell = |lines: &[&str]| {
            let lines = lines.iter().copied().map(str::to_owned);
            headline(&lines.collect::<Vec<_>>())
        };
        let (first, web) = ("create entries:", "spiffe://example.org/web below x");
        assert_eq!(cell(&[first, web]), format!("{first} {web}"));
        assert_eq!(
            cell(&[first, web, "  id = a", web, "  id = b"]),
            format!("{first} {web}, and 1 more")
        );
        assert_eq!(
            cell(&["use this policy:", "package mintmark"]),
            "use this policy:"
        );
    }

    #[test]
    fn a_list_says_until_when_an_emergency_can_be_confirmed() {
        let mut request = ActionRequest {
            expires_at_ms: 1_790_000_000_000,
            confirm_by_ms: 1_790_050_000_000,
            ..ActionRequest::default()
        };
        let ends = |request: &ActionRequest| {
            describe(request)
                .columns(false)
                .find(|(title, _)| *title == "EXPIRES")
                .map(|(_, cell)| cell)
        };
        assert_eq!(
            ends(&request),
            Some(format_unix_millis(request.confirm_by_ms))
        );
        request.confirm_by_ms = 0;
        assert_eq!(
            ends(&request),
            Some(format_unix_millis(request.expires_at_ms))
        );
    }
}
