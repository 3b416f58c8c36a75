//! The `grants` section.
//!
//! A grant is identified by its selectors, role and scope. Its ID is derived from these and from its owner, so
//! simultaneous runs store the same grant. A move therefore creates the new owner's grant, and then ends the old one.

use std::sync::Arc;

use mintmark_cli_common::context::Context;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::grants::list_grants;
use mintmark_client::notice::print_note;
use mintmark_governance::grant::{Grant, spiffe_id_selector};
use mintmark_governance::role::OperatorRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::governance::v1::GetStatusRequest;
use sha2::{Digest as _, Sha256};

use super::invalid;
use super::ownership::{Claim, Owner, Source};
use super::plan::{
    Action, Change, Concern, Kind, Names, Plan, Target, Values, Verb, concern_about, inapplicable,
    lockout,
};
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

/// Derives a grant's ID. The part after the origin distinguishes it from a random ID.
fn derive_id(origin: &str, name: &str, has_owner: bool) -> String {
    let hash = Sha256::digest(format!("{origin} {has_owner} {name}"));
    format!("{origin}{:.24}", hex::encode(hash))
}

struct Stored<'a> {
    grant: &'a Grant,
    name: String,
    id: String,
}

impl Stored<'_> {
    fn owner(&self) -> Owner<'_> {
        let origin = self.id.get(..8).unwrap_or_default();
        match self.id == derive_id(origin, &self.name, true) {
            true => Owner::Hashed(origin),
            false => Owner::Unknown(origin),
        }
    }

    fn deletion(&self) -> Change {
        Change {
            id: self.id.clone(),
            key: self.id.clone(),
            ..Change::new(
                Kind::Grants,
                Verb::Delete,
                &self.name,
                Action::EndGrant(self.grant.id),
            )
        }
    }
}

pub async fn plan(
    declared: Vec<(Arc<Source>, GrantFileEntry)>,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let (ownership, context) = (&target.ownership, target.context);
    let owns_all = ownership.owns_all(Kind::Grants);
    if declared.is_empty() && !owns_all && !target.reads_everything() {
        return Ok(());
    }
    let before = fetch(context).await?;
    if let Some((source, _)) = declared.first().filter(|_| before.is_empty()) {
        check_enabled(&source.file, context).await?;
    }
    let mut unlisted = Vec::from_iter(before.iter().map(|grant| Stored {
        grant,
        name: name(grant),
        id: grant.id.to_string(),
    }));
    let is_prunable = |one: &Stored<'_>| {
        ownership.owns(one.owner())
            || (owns_all && !ownership.is_foreign(Kind::Grants, one.owner()))
    };
    let owned = unlisted.iter().filter(|one| is_prunable(one)).count();
    let mut names = Names::default();
    for (source, document) in declared {
        let new = parse(document, &source, target).map_err(|why| invalid(&source.file, why))?;
        let name = name(&new);
        names.insert(&name, &source.file)?;
        if has_expired(&new, context.now()) {
            print_note(&format!(
                "the grant for {name} has expired, so it is skipped"
            ));
        } else {
            plan_declared(new, &source, &mut unlisted, target, plan);
        }
    }
    let mut deletions = Vec::new();
    for one in &unlisted {
        if is_prunable(one) {
            deletions.push(one.deletion());
        } else if owns_all || names.contains(&one.name) || ownership.may_have_declared(one.owner())
        {
            plan.report(Concern::Undeclared, Kind::Grants, &one.name, &one.id);
        }
    }
    plan.prune(Kind::Grants, deletions, owned);
    prevent_lockout(&before, target, plan);
    Ok(())
}

/// Plans a declared grant, and removes the grants that it accounts for from `unlisted`.
fn plan_declared(
    mut new: Grant,
    source: &Source,
    unlisted: &mut Vec<Stored<'_>>,
    target: &Target<'_>,
    plan: &mut Plan,
) {
    let (ownership, name, id, until) = (&target.ownership, name(&new), new.id, new.until);
    let claim = |old: &Stored<'_>| ownership.claim(Kind::Grants, old.owner(), source);
    let mut take = |wanted: &dyn Fn(&Stored<'_>) -> bool| {
        Some(unlisted.remove(unlisted.iter().position(wanted)?))
    };
    // A temporary grant without an owner, such as an elevation, is not extended, because --prune would never delete it.
    let is_same = |old: &Stored<'_>| {
        old.name == name
            && (matches!(old.owner(), Owner::Hashed(_))
                || old.grant.until.is_none_or(|end| !is_later(until, end)))
    };
    let mut old = take(&|old| old.grant.id == id)
        .or_else(|| take(&|old| old.name == name && claim(old) == Claim::Own));
    if let Some(former) = take(&|old| is_same(old) && claim(old) == Claim::Take) {
        new.review_by = new.review_by.max(former.grant.review_by);
        plan.changes.push(Change {
            needs: vec![(Kind::Grants, name.clone())],
            ..former.deletion()
        });
    } else if old.is_none() {
        old = take(&is_same);
    }
    if let Some(old) = &old {
        new.id = old.grant.id;
        // Access reviews extend this date in the cluster, and applying an older file must not revert the extension.
        new.review_by = new.review_by.max(old.grant.review_by);
        if let Some(concern) = concern_about(Kind::Grants, claim(old), source, ownership) {
            plan.report(concern, Kind::Grants, &name, &old.id);
        }
        if claim(old) == Claim::Refused
            && (ownership.name.is_some() || values(old.grant) != values(&new))
        {
            let failure = old.owner().conflict(&format!("the grant for {name}"));
            return plan.reject(Kind::Grants, Verb::Update, &name, failure);
        }
    }
    if source.moved_to.is_none() || old.as_ref().is_some_and(|old| claim(old) == Claim::Own) {
        put(
            &new,
            old.map(|old| old.grant),
            &source.file,
            target.context.now(),
            plan,
        );
    }
}

/// Adds a change that creates or updates a grant, unless `old` is already up to date.
fn put(new: &Grant, old: Option<&Grant>, file: &str, now: Timestamp, plan: &mut Plan) {
    let name = name(new);
    warn_about_unknown_selectors(new);
    let action = Action::PutGrant(Box::new(new.clone()));
    if let Some(change) = plan.put(Kind::Grants, &name, (old.map(values), values(new)), action) {
        change.id = old.map(|old| old.id.to_string()).unwrap_or_default();
        if old.is_none() {
            let end = new
                .until
                .map_or("permanent".to_owned(), |_| time_text(new.until));
            change.fields.push(("until", String::new(), end));
        }
        if !new.is_live(now) {
            let why = format!("`review_by` of the grant for {name} has passed");
            change.fail(inapplicable(file, why));
        }
    } else if !new.is_live(now) {
        print_note(&format!(
            "warning: the grant for {name} is not in effect, because its review is overdue"
        ));
    }
}

async fn check_enabled(file: &str, context: &Context) -> Result<(), Failure> {
    let mut client = connect_governance(context).await?;
    let status = send_request("read the status", client.get_status(GetStatusRequest {})).await?;
    let why = "it declares grants, but governance is not enabled";
    match status.governed_since_ms {
        0 => Err(inapplicable(file, why.to_owned()).with_next_step(
            "create the first admin grant on a server: `mintmark governance enable --who SELECTOR`",
        )),
        _ => Ok(()),
    }
}

fn parse(document: GrantFileEntry, source: &Source, target: &Target<'_>) -> Result<Grant, String> {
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
    let origin = target.ownership.origin(source).to_hex();
    let id = derive_id(&origin, &name(&grant), target.ownership.name.is_some());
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

/// Ensures that the caller's and the cluster's last admin grants end only after a replacement has been stored.
fn prevent_lockout(before: &[Grant], target: &Target<'_>, plan: &mut Plan) {
    let (caller, now) = (caller_selectors(target), target.context.now());
    let ends =
        |one: &Change, grant: &Grant| matches!(one.action, Action::EndGrant(id) if id == grant.id);
    for (is_callers, loss) in [
        (true, "you would lose"),
        (false, "no admin grant would remain without"),
    ] {
        let counts = |one: &Grant| {
            one.role == OperatorRole::Admin
                && one.is_live(now)
                && (!is_callers || one.is_held_by(&caller))
        };
        let admins = Vec::from_iter(before.iter().filter(|one| counts(one)));
        let all_end = admins
            .iter()
            .all(|grant| plan.changes.iter().any(|one| ends(one, grant)));
        // The caller's grant is preferred, so that only one grant has to wait.
        let last = admins
            .iter()
            .find(|one| one.is_held_by(&caller))
            .or(admins.first());
        let Some(last) = last.filter(|_| all_end) else {
            continue;
        };
        let replaces = |one: &&Change| matches!(&one.action, Action::PutGrant(new) if counts(new));
        let Some(key) = plan
            .changes
            .iter()
            .find(replaces)
            .map(|one| one.key.clone())
        else {
            return plan.refuse(Some(lockout(format!(
                "{loss} the grant for {}",
                name(last)
            ))));
        };
        for change in plan.changes.iter_mut().filter(|one| ends(one, last)) {
            change.needs.push((Kind::Grants, key.clone()));
        }
    }
}
