//! The `grants` section.
//!
//! A grant is identified by its selectors, role and scope. The first bytes of a new grant's ID record its owner.

use mintmark_cli_common::context::Context;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::grants::list_grants;
use mintmark_client::notice::print_note;
use mintmark_governance::grant::{Grant, spiffe_id_selector};
use mintmark_governance::role::OperatorRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::governance::v1::GetStatusRequest;

use super::files::Declared;
use super::invalid;
use super::plan::{Action, Change, Kind, Names, Plan, Target, Values, Verb, lockout};
use crate::command::grant::{GrantFileEntry, connect_governance, warn_about_unknown_selectors};

pub async fn fetch(context: &Context) -> Result<Vec<Grant>, Failure> {
    let mut client = connect_governance(context).await?;
    let mut grants = list_grants(&mut client, Consistency::Linearizable).await?;
    grants.retain(|grant| !has_expired(grant, context.now()));
    // If several grants have the same name, such as a permanent grant and an elevation, the files refer to the grant
    // that expires last.
    grants.sort_by_cached_key(|one| (name(one), one.until.map(std::cmp::Reverse)));
    Ok(grants)
}

fn has_expired(grant: &Grant, now: Timestamp) -> bool {
    grant.until.is_some_and(|end| end <= now)
}

fn is_later(until: Option<Timestamp>, end: Timestamp) -> bool {
    until.is_none_or(|until| until.unix_secs() > end.unix_secs())
}

pub fn name(grant: &Grant) -> String {
    let who = Vec::from_iter(grant.who.iter().map(ToString::to_string));
    format!("{} in {} for {}", grant.role, grant.scope, who.join(", "))
}

/// Formats a time in whole seconds, which is the precision of the files.
pub fn time_text(time: Option<Timestamp>) -> String {
    let seconds = time.map(|time| Timestamp::from_unix_secs(time.unix_secs()));
    seconds.map(|time| time.to_string()).unwrap_or_default()
}

pub fn values(grant: &Grant) -> Values {
    vec![
        ("grant", name(grant)),
        ("until", time_text(grant.until)),
        ("review_by", time_text(grant.review_by)),
        ("basis", grant.basis.clone()),
    ]
}

pub async fn plan(
    declared: Declared<GrantFileEntry>,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let (ownership, context, now) = (&target.ownership, target.context, target.context.now());
    let owns_all = ownership.owns_all(Kind::Grants);
    let is_needed = owns_all || !declared.is_empty();
    if !is_needed && !ownership.is_named {
        return Ok(());
    }
    let before = match fetch(context).await {
        // Tenants cannot list grants, and cannot have created any.
        Err(failure) if !is_needed && failure.exit() == Exit::Denied => return Ok(()),
        listed => listed?,
    };
    if let Some((file, _)) = declared.first().filter(|_| before.is_empty()) {
        check_enabled(file, context).await?;
    }
    let prefix = ownership.origin.to_hex();
    let is_owned = |grant: &&Grant| {
        owns_all || (ownership.is_named && grant.id.to_string().starts_with(&prefix))
    };
    let mut unlisted: Vec<(String, &Grant)> = before.iter().map(|one| (name(one), one)).collect();
    let (mut names, mut after) = (Names::default(), Vec::new());
    for (file, document) in declared {
        let mut new = parse(document, target).map_err(|why| invalid(&file, why))?;
        let name = name(&new);
        names.insert(&name, &file)?;
        // Do not extend a temporary grant that has a different owner, because --prune would never delete it.
        let is_extended = |old: &Grant| old.until.is_some_and(|end| is_later(new.until, end));
        let find = |wanted: &dyn Fn(&Grant) -> bool| {
            let mut all = unlisted.iter();
            all.position(|(other, old)| *other == name && wanted(old))
        };
        let position = find(&|old| is_owned(&old)).or_else(|| find(&|old| !is_extended(old)));
        if position.is_none() && has_expired(&new, now) {
            print_note(&format!(
                "the grant for {name} has expired, so it is skipped"
            ));
            continue;
        }
        let old = position.map(|position| unlisted.remove(position).1);
        put(&mut new, old, &file, now, plan)?;
        after.push(new);
    }
    let mut deletions = Vec::new();
    for (name, grant) in unlisted {
        if !is_owned(&grant) || !plan.prunes {
            after.push(grant.clone());
        }
        if is_owned(&grant) {
            deletions.push(Change {
                id: grant.id.to_string(),
                ..Change::new(Kind::Grants, Verb::Delete, name, Action::EndGrant(grant.id))
            });
        }
    }
    plan.refuse(find_lockout(
        &before,
        &after,
        &caller_selectors(target),
        now,
    ));
    plan.prune(
        Kind::Grants,
        deletions,
        before.iter().filter(is_owned).count(),
    );
    Ok(())
}

/// Adds a change that creates or updates a grant, unless `old` is already up to date.
fn put(
    new: &mut Grant,
    old: Option<&Grant>,
    file: &str,
    now: Timestamp,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let name = name(new);
    warn_about_unknown_selectors(new);
    if let Some(old) = old {
        new.id = old.id;
        // Access reviews extend this date in the cluster, and applying an older file must not revert the extension.
        new.review_by = new.review_by.max(old.review_by);
    }
    let compared = (old.map(values), values(new));
    if let Some(change) = plan.put(
        Kind::Grants,
        &name,
        compared,
        Action::PutGrant(Box::new(new.clone())),
    ) {
        change.id = old.map(|old| old.id.to_string()).unwrap_or_default();
        if !new.is_live(now) {
            let why = format!(
                "the grant for {name} would not be in effect: `until` or `review_by` has passed"
            );
            return Err(invalid(file, why));
        }
    } else if !new.is_live(now) {
        print_note(&format!(
            "warning: the grant for {name} is not in effect, because its review is overdue"
        ));
    }
    Ok(())
}

async fn check_enabled(file: &str, context: &Context) -> Result<(), Failure> {
    let mut client = connect_governance(context).await?;
    let status = send_request("read the status", client.get_status(GetStatusRequest {})).await?;
    match status.governed_since_ms {
        0 => Err(invalid(file, "it declares grants, but governance is not enabled")
            .with_next_step("create the first admin grant on a server: `mintmark governance enable --who SELECTOR`")),
        _ => Ok(()),
    }
}

fn parse(document: GrantFileEntry, target: &Target<'_>) -> Result<Grant, String> {
    if document.has_relative_time() {
        return Err("`until` and `review_by` need a date, such as 2027-01-31: a duration would restart on each run".to_owned());
    }
    let (context, domain) = (target.context, &target.trust_domain);
    let mut grant = document.grant(context.now(), &*context.host.entropy)?;
    if let Some(id) = grant
        .holder_spiffe_ids()
        .find(|id| !id.is_member_of(domain))
    {
        return Err(format!(
            "{id} is not in the cluster's trust domain, {domain}"
        ));
    }
    let (mut id, prefix) = (grant.id.to_string(), target.ownership.origin.to_hex());
    id.replace_range(..prefix.len(), &prefix);
    grant.id = id.parse().map_err(|error| format!("{error}"))?;
    Ok(grant)
}

fn caller_selectors(target: &Target<'_>) -> Selectors {
    let id = SpiffeId::parse(&target.caller.caller).ok();
    let shown = target
        .caller
        .selectors
        .iter()
        .filter_map(|one| one.parse().ok());
    shown
        .chain(id.as_ref().and_then(spiffe_id_selector))
        .collect()
}

/// Rejects changes that would remove the caller's or the cluster's last admin grant.
fn find_lockout(
    before: &[Grant],
    after: &[Grant],
    caller: &Selectors,
    now: Timestamp,
) -> Option<Failure> {
    let is_admin = |grant: &Grant| grant.role == OperatorRole::Admin && grant.is_live(now);
    let is_callers = |grant: &Grant| is_admin(grant) && grant.is_held_by(caller);
    if let Some(last) = before.iter().find(|one| is_callers(one))
        && !after.iter().any(is_callers)
    {
        return Some(lockout(format!(
            "you would lose the grant for {}",
            name(last)
        )));
    }
    let last = before.iter().find(|one| is_admin(one))?;
    let reason = format!(
        "no admin grant would remain without the grant for {}",
        name(last)
    );
    (!after.iter().any(is_admin)).then(|| lockout(reason))
}
