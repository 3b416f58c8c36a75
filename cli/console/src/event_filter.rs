//! Translates the audit log filter form into index searches.
//!
//! The index only supports exact matches on values such as SPIFFE IDs. Filters also accept any of the formats in which
//! the console displays those values, so a single filter may expand to several searches.

use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::failure::Failure;
use mintmark_events::action::is_action_pattern;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::{OPERATOR_PREFIX, SpiffeId};
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::SearchRequest;
use mintmark_records::leaf::DECISION_DENIED;
use mintmark_verifier::search::{CHANGE_ACTIONS, parse_serial};

use super::operator::{OPERATOR_SUBJECT, OperatorNames};
use super::page_content::Query;

pub const ATTESTED_NODE: &str = "attested node";
pub const VERIFIED_CALLER: &str = "verified caller";
/// Display labels for actors that are not identities. An actor's first label is its default.
pub const ACTOR_LABELS: [(&str, &str); 4] = [
    ("local", "local administrator"),
    ("nobody", "unauthenticated"),
    ("nobody", ATTESTED_NODE),
    ("nobody", VERIFIED_CALLER),
];
/// Maximum number of operators that a name may resolve to.
const OPERATORS_MAX: usize = 4;

/// Lookup data for resolving display names to IDs.
#[derive(Debug, Default)]
pub struct Directory {
    pub trust_domain: String,
    pub operators: OperatorNames,
}

impl Directory {
    /// Parses a full SPIFFE ID, or a path relative to this trust domain.
    fn spiffe_id(&self, text: &str) -> Option<SpiffeId> {
        let id = if text.contains("://") {
            text.to_owned()
        } else {
            format!(
                "spiffe://{}/{}",
                self.trust_domain,
                text.trim_start_matches('/')
            )
        };
        SpiffeId::parse(&id).ok()
    }

    /// Returns the IDs of operators with exactly this name, falling back to a substring match.
    fn operators_named(&self, text: &str) -> Result<Vec<&str>, Failure> {
        let text = text.to_lowercase();
        let find = |matches: &dyn Fn(&str) -> bool| {
            let operators = self.operators.iter();
            let found = operators.filter(|(_, name)| matches(&name.to_lowercase()));
            found.map(|(id, _)| id.as_str()).collect::<Vec<_>>()
        };
        let exact = find(&|name| name == text);
        if !exact.is_empty() {
            return Ok(exact);
        }
        let partial = find(&|name| name.contains(&text));
        if partial.len() > OPERATORS_MAX {
            let what = format!(
                "{text:?} is part of the names of {} operators",
                partial.len()
            );
            let failure = Failure::new(code::RPC_INVALID, what);
            return Err(failure.with_next_step("enter more of the name"));
        }
        Ok(partial)
    }

    fn operator_id(&self, operator: &str) -> String {
        format!("spiffe://{}{OPERATOR_PREFIX}{operator}", self.trust_domain)
    }

    /// Returns the actors that `text` may refer to.
    fn actors(&self, text: &str) -> Result<Vec<String>, Failure> {
        if let Some(actor) = unnamed_actor(text) {
            return Ok(vec![actor.to_owned()]);
        }
        let operators = self.operators_named(text)?.into_iter();
        let mut actors: Vec<String> = operators.map(|id| self.operator_id(id)).collect();
        actors.push(
            self.spiffe_id(text)
                .map_or_else(|| text.to_owned(), |id| id.to_string()),
        );
        Ok(actors)
    }

    /// Builds a narrowed search for each subject that `text` could refer to.
    fn subjects(&self, text: &str, base: &SearchRequest) -> Vec<SearchRequest> {
        let mut searches = Vec::new();
        let mut add = |change: &dyn Fn(&mut SearchRequest)| {
            let mut search = base.clone();
            change(&mut search);
            searches.push(search);
        };
        match self.spiffe_id(text) {
            Some(id) if id.is_agent() => add(&|search| search.agent = id.to_string()),
            Some(id) => add(&|search| search.spiffe_id = id.to_string()),
            None => {}
        }
        if text.contains("://") {
            return searches;
        }
        // This field also matches any other subject, such as an authority or a secret.
        add(&|search| text.clone_into(&mut search.entry_id));
        // If the text matches many operator names, it probably refers to something other than an operator.
        for operator in self.operators_named(text).unwrap_or_default() {
            add(&|search| search.spiffe_id = self.operator_id(operator));
            add(&|search| search.entry_id = format!("{OPERATOR_SUBJECT}{operator}"));
        }
        if let Some(actor) = unnamed_actor(text).filter(|_| base.actor.is_empty()) {
            add(&|search| actor.clone_into(&mut search.actor));
        }
        // The remaining formats identify specific events, which are not necessarily administrative changes.
        if let Some(serial) = parse_serial(text) {
            add(&|search| (search.serial, search.actions) = (serial.clone(), Vec::new()));
        }
        // Authorization failures record the API method as their action, and method names contain uppercase letters.
        if is_action_pattern(&text.to_lowercase()) {
            add(&|search| search.actions = vec![text.to_owned()]);
        }
        if text == DECISION_DENIED {
            add(&|search| (search.denied, search.actions) = (true, Vec::new()));
        }
        searches
    }

    /// Returns a set of searches that together find all events matching the filter form.
    pub fn searches(&self, query: &Query, now: Timestamp) -> Result<Vec<SearchRequest>, Failure> {
        let since_ms = parse_time(query.get("since"), now)?;
        let until_ms = parse_time(query.get("until"), now)?;
        if until_ms != 0 && until_ms < since_ms {
            let [since, until] = [since_ms, until_ms].map(Timestamp::from_unix_millis);
            let what = format!("{until} is not after {since}");
            let failure = Failure::new(code::TIME_RANGE_INVALID, what);
            return Err(failure.with_next_step("swap the values of From and Until"));
        }
        let actions = match query.get("issued") {
            "" => CHANGE_ACTIONS.map(str::to_owned).to_vec(),
            _ => Vec::new(),
        };
        let actors = match query.get("actor").trim() {
            "" => vec![String::new()],
            text => self.actors(text)?,
        };
        let by_actor = actors.into_iter().map(|actor| SearchRequest {
            actor,
            actions: actions.clone(),
            since_ms,
            until_ms,
            // The archive is slower, so only an explicit request searches it.
            local_only: query.get("archive").is_empty() && since_ms == 0 && until_ms == 0,
            ..SearchRequest::default()
        });
        Ok(match query.get("about").trim() {
            "" => by_actor.collect(),
            text => by_actor
                .flat_map(|base| self.subjects(text, &base))
                .collect(),
        })
    }
}

/// Recognizes an actor that has no SPIFFE ID, by its stored or displayed name.
fn unnamed_actor(text: &str) -> Option<&str> {
    let mut labels = ACTOR_LABELS.into_iter();
    let known = labels.find(|(actor, label)| text == *actor || text.eq_ignore_ascii_case(label));
    let server = text.starts_with("server/").then_some(text);
    known.map(|(actor, _)| actor).or(server)
}

/// Returns Unix milliseconds, or 0 for an empty field.
fn parse_time(text: &str, now: Timestamp) -> Result<i64, Failure> {
    match text.trim() {
        "" => Ok(0),
        text => match text.parse::<DateOrAge>() {
            Ok(time) => Ok(time.resolve(now).unix_millis().max(1)),
            Err(problem) => Err(Failure::new(code::RPC_INVALID, problem)
                .with_next_step("correct the time, or leave the field empty")),
        },
    }
}

/// Returns the arguments of the equivalent command.
pub fn command_arguments(search: &SearchRequest) -> Vec<String> {
    let time = |millis| match millis {
        0 => String::new(),
        millis => Timestamp::from_unix_millis(millis)
            .floor_to_second()
            .to_string(),
    };
    let action = match search.actions.as_slice() {
        [action] => action.clone(),
        _ => String::new(),
    };
    let serial = search.serial.iter().map(|byte| format!("{byte:02x}"));
    let mut arguments = vec!["audit".to_owned(), "list".to_owned()];
    for (flag, value) in [
        ("--spiffe-id", search.spiffe_id.clone()),
        ("--agent", search.agent.clone()),
        ("--entry-id", search.entry_id.clone()),
        ("--serial", serial.collect::<Vec<_>>().concat()),
        ("--actor", search.actor.clone()),
        ("--action", action),
        ("--since", time(search.since_ms)),
        ("--until", time(search.until_ms)),
    ] {
        if !value.is_empty() {
            arguments.extend([flag.to_owned(), value]);
        }
    }
    arguments.extend((search.actions.len() > 1).then(|| "--changes".to_owned()));
    arguments.extend(search.denied.then(|| "--denied".to_owned()));
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_unix_millis(1_800_000_000_000);

    fn commands(query: &Query) -> Result<Vec<String>, Failure> {
        let names = ["Grace@example.org", "ada", "ada2", "ada3", "ada4", "ada5"];
        let names = names.into_iter().enumerate();
        let directory = Directory {
            trust_domain: "x".to_owned(),
            operators: names
                .map(|(id, name)| (id.to_string(), name.to_owned()))
                .collect(),
        };
        let searches = directory.searches(query, NOW)?;
        let flags = |search| command_arguments(search)[2..].join(" ");
        Ok(searches.iter().map(flags).collect())
    }

    #[test]
    fn only_an_explicit_request_searches_the_archive() {
        for (field, value, is_local) in [
            ("about", "web", true),
            ("archive", "yes", false),
            ("since", "90d", false),
            ("until", "90d", false),
        ] {
            let searches = Directory::default()
                .searches(&Query::from([(field, value)]), NOW)
                .unwrap();
            assert!(!searches.is_empty());
            assert!(
                searches.iter().all(|one| one.local_only == is_local),
                "{field}"
            );
        }
    }

    #[test]
    fn every_displayed_form_of_a_value_finds_its_events() {
        for (field, text, flags) in [
            ("about", "", "--changes"),
            (
                "about",
                " /shop/web ",
                "--spiffe-id spiffe://x/shop/web --changes",
            ),
            (
                "about",
                "spiffe://y/web",
                "--spiffe-id spiffe://y/web --changes",
            ),
            (
                "about",
                "/spire/agent/a/b",
                "--agent spiffe://x/spire/agent/a/b --changes",
            ),
            (
                "about",
                "grace",
                "--spiffe-id spiffe://x/mintmark/operator/0 --changes",
            ),
            ("about", "grace", "--entry-id operator/0 --changes"),
            ("about", "6f1c", "--entry-id 6f1c --changes"),
            ("about", "6F:1C", "--serial 6f1c"),
            ("about", "x509.issue", "--action x509.issue"),
            ("about", "agent.BanAgent", "--action agent.BanAgent"),
            ("about", "denied", "--denied"),
            ("about", "local administrator", "--actor local --changes"),
            (
                "actor",
                "ada",
                "--actor spiffe://x/mintmark/operator/1 --changes",
            ),
            ("actor", "/ops", "--actor spiffe://x/ops --changes"),
            ("actor", "server/1", "--actor server/1 --changes"),
            ("since", "24h", "--since 2027-01-14T08:00:00Z --changes"),
            (
                "until",
                "2027-01-01",
                "--until 2027-01-01T00:00:00Z --changes",
            ),
            (
                "until",
                "1970-01-01",
                "--until 1970-01-01T00:00:00Z --changes",
            ),
            ("issued", "yes", ""),
        ] {
            let found = commands(&Query::from([(field, text)])).unwrap();
            assert!(found.iter().any(|one| one == flags), "{text}: {found:?}");
        }
    }

    #[test]
    fn filters_are_combined() {
        let query = Query::from([("about", "/web"), ("actor", "local"), ("since", "1h")]);
        for flags in commands(&query).unwrap() {
            assert!(flags.contains("/web --actor local --since "), "{flags}");
        }
    }

    #[test]
    fn an_invalid_period_and_an_ambiguous_actor_are_errors() {
        for (query, text) in [
            (Query::from([("since", "yesterday")]), "is not a valid time"),
            (
                Query::from([("since", "1h"), ("until", "2h")]),
                "is not after",
            ),
            (Query::from([("actor", "ad")]), "5 operators"),
        ] {
            let failure = commands(&query).unwrap_err();
            assert!(failure.message().contains(text), "{failure}");
            // The error index's default advice is written for a daemon's responses.
            assert!(
                !failure.next_step().unwrap().contains("daemon"),
                "{failure}"
            );
        }
    }
}
