//! A checker that validates approvals from the audit log alone, given who holds which grant.
//!
//! It shares no code with the state machine, so a bug there cannot hide itself here.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_governance::approval::verify_approval;
use mintmark_proto::mintmark::audit::v1::{ApprovalChange, Leaf};

/// Actions that a remote operator cannot perform alone once there is an approval rule.
const CRITICAL: [&str; 14] = [
    "approvals.change",
    "authority.prepare",
    "authority.revoke",
    "authority.taint",
    "backup.create",
    "cluster.epoch",
    "cluster.format",
    "grant.create",
    "operator.resume",
    "replacement.start",
    "server.remove",
    "settings.change",
    "vault.rekey",
    "witnesses.change",
];

/// The state of a request.
#[derive(Debug, Clone)]
struct Request {
    opened_at: u64,
    requester: String,
    needed: usize,
    /// Executed after a delay, or in an emergency.
    waits_for_nobody: bool,
    approvers: BTreeSet<String>,
    is_over: bool,
    /// The command that executed it, which may have more than one leaf.
    done_by: Option<u64>,
}

/// Checks a log from its first leaf.
#[derive(Debug, Default)]
pub struct ApprovalLog {
    /// The index of the leaf that created each grant.
    grants: BTreeMap<String, u64>,
    suspended: BTreeSet<String>,
    /// How many approvals are needed; 0 with a delay.
    rule: Option<usize>,
    requests: BTreeMap<String, Request>,
    carried_out: usize,
}

impl ApprovalLog {
    /// Returns the number of approved actions that were executed.
    #[must_use]
    pub fn carried_out(&self) -> usize {
        self.carried_out
    }

    /// Checks the next leaf. `may_approve` returns whether a SPIFFE ID can approve through a given grant, and
    /// `is_person` whether it belongs to a user.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn read(
        &mut self,
        leaf: &Leaf,
        may_approve: impl Fn(&str, &str) -> bool,
        is_person: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        if leaf.decision != "accepted" {
            return Ok(());
        }
        let change = leaf.approval.clone().unwrap_or_default();
        if leaf.action.starts_with("request.") {
            return self.note_request(leaf, &change, &is_person);
        }
        let is_remote = leaf.actor.starts_with("spiffe://");
        if !change.request.is_empty() {
            self.judge(leaf, &change.request, &may_approve)?;
        } else if is_remote && self.rule.is_some() && CRITICAL.contains(&&*leaf.action) {
            return Err(format!("{} did {} alone", leaf.actor, leaf.action));
        }
        let (_, subject) = leaf.subject.split_once('/').unwrap_or_default();
        match &*leaf.action {
            "grant.create" | "governance.enable" => {
                self.grants.insert(subject.to_owned(), leaf.index);
            }
            "grant.end" => {
                self.grants.remove(subject);
            }
            "operator.suspend" => {
                self.suspended.insert(subject.to_owned());
                let is_theirs = |party: &str| party.ends_with(subject);
                for request in self.requests.values_mut() {
                    request.approvers.retain(|one| !is_theirs(one));
                    request.is_over |= is_theirs(&request.requester);
                }
            }
            "operator.resume" => {
                self.suspended.remove(subject);
            }
            "approvals.change" => {
                self.rule = rule(subject);
                let requests = self.requests.values_mut();
                requests.for_each(|request| request.is_over = true);
            }
            _ => {}
        }
        Ok(())
    }

    fn note_request(
        &mut self,
        leaf: &Leaf,
        change: &ApprovalChange,
        is_person: &impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let id = change.request.clone();
        let known = self.requests.get_mut(&id);
        match (&*leaf.action, known) {
            ("request.open" | "request.emergency", None) => {
                let rule = self.rule.ok_or("a request without a rule")?;
                let of_tool = usize::from(!is_person(&leaf.actor));
                let request = Request {
                    opened_at: leaf.index,
                    requester: leaf.actor.clone(),
                    needed: rule.max(1) + of_tool,
                    waits_for_nobody: rule == 0 || leaf.action == "request.emergency",
                    approvers: BTreeSet::new(),
                    is_over: false,
                    done_by: None,
                };
                self.requests.insert(id, request);
            }
            ("request.approve" | "request.confirm", Some(request)) => {
                let action = <[u8; 32]>::try_from(&*change.action_sha256);
                let action = action.map_err(|_| "an approval of nothing")?;
                let verified = verify_approval(&change.public_key, &action, &change.signature);
                verified.map_err(|error| error.to_string())?;
                let mut suspended = self.suspended.iter();
                if suspended.any(|out| leaf.actor.ends_with(out.as_str())) {
                    return Err(format!("{} is suspended and approves", leaf.actor));
                }
                if request.requester == leaf.actor || !is_person(&leaf.actor) {
                    return Err(format!("{} approves what it asked for", leaf.actor));
                }
                if !request.approvers.insert(leaf.actor.clone()) {
                    return Err(format!("{} counts twice", leaf.actor));
                }
            }
            ("request.deny" | "request.expire" | "request.void", Some(request)) => {
                request.is_over = true;
            }
            ("request.allow" | "request.unconfirmed", Some(_)) => {}
            (action, _) => return Err(format!("{action} of request {id} out of turn")),
        }
        Ok(())
    }

    /// Checks that an action has enough approvers who were authorized before the request and still are.
    fn judge(
        &mut self,
        leaf: &Leaf,
        id: &str,
        may_approve: &impl Fn(&str, &str) -> bool,
    ) -> Result<(), String> {
        let request = self.requests.get(id).ok_or("an approval of no request")?;
        if request.done_by == Some(leaf.log_index) {
            return Ok(());
        }
        let could = |one: &&String| {
            let mut grants = self.grants.iter();
            let is_in = !self.suspended.iter().any(|out| one.ends_with(out.as_str()));
            is_in
                && grants
                    .any(|(grant, since)| *since < request.opened_at && may_approve(one, grant))
        };
        let approving = request.approvers.iter().filter(could).count();
        if request.is_over || approving < request.needed && !request.waits_for_nobody {
            return Err(format!(
                "{} by {} with {approving} of {} approvals",
                leaf.action, leaf.actor, request.needed
            ));
        }
        if request.requester != leaf.actor {
            return Err(format!("{} uses somebody else's approval", leaf.actor));
        }
        self.carried_out += 1;
        if let Some(request) = self.requests.get_mut(id) {
            request.is_over = true;
            request.done_by = Some(leaf.log_index);
        }
        Ok(())
    }
}

/// Parses the subject of a rule change.
fn rule(subject: &str) -> Option<usize> {
    match subject {
        "off" => None,
        delay if delay.starts_with("delay-") => Some(0),
        count => count.parse().ok(),
    }
}
