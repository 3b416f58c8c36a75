//! Builds the grants to create from flags or a file.
//!
//! All input is parsed and validated before anything is sent. A grant with the same selectors, role and scope is
//! updated rather than duplicated, so a file can be reapplied, for example to confirm a review.

use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_governance::grant::{Grant, GrantId};
use mintmark_governance::role::OperatorRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::Entropy;
use mintmark_identity::scope::Scope;
use mintmark_identity::selector::Selector;
use mintmark_proto::code;
use serde::Deserialize;

use super::end_time::EndTime;

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Selector that an operator must match, such as oidc:group:acme-leads. Repeat to require several.
    #[arg(
        long,
        value_name = "SELECTOR",
        required_unless_present = "file",
        conflicts_with = "file"
    )]
    who: Vec<Selector>,
    /// Role to grant: admin, security, tenant, developer or auditor (read-only).
    #[arg(long, required_unless_present = "file", conflicts_with = "file")]
    role: Option<OperatorRole>,
    /// Scope of a tenant or developer role, as a SPIFFE ID path prefix such as /acme. Use / for the whole trust domain.
    #[arg(long, value_name = "PATH", conflicts_with = "file")]
    scope: Option<Scope>,
    /// When the grant expires, as a duration such as 8h or 90d, or a date.
    #[arg(
        long = "expires-at",
        alias = "until",
        value_name = "TIME",
        conflicts_with = "file"
    )]
    until: Option<EndTime>,
    /// Deadline for confirming the grant before it lapses, as a date or a duration such as 90d.
    #[arg(long, value_name = "TIME", conflicts_with = "file")]
    review_by: Option<EndTime>,
    /// Justification to store in the grant (default: --reason).
    #[arg(long, hide = true, value_name = "TEXT", conflicts_with = "file")]
    basis: Option<String>,
    /// Read grants from a TOML file, or - for standard input.
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
}

/// A grant as written in a file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantFileEntry {
    who: Vec<Selector>,
    role: String,
    scope: Option<Scope>,
    until: Option<EndTime>,
    review_by: Option<EndTime>,
    #[serde(default)]
    basis: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    grant: Vec<GrantFileEntry>,
}

impl CreateArgs {
    /// Returns the requested grants, each with a new ID.
    pub fn into_grants(self, context: &Context) -> Result<Vec<Grant>, Failure> {
        let (now, entropy) = (context.now(), &*context.host.entropy);
        let Some(path) = &self.file else {
            let reason = context.args.approval.reason.clone();
            let written = GrantFileEntry {
                who: self.who,
                role: self.role.map(|role| role.to_string()).unwrap_or_default(),
                scope: self.scope,
                until: self.until,
                review_by: self.review_by,
                basis: self.basis.or(reason).unwrap_or_default(),
            };
            let grant = written.grant(now, entropy);
            return grant.map(|grant| vec![grant]).map_err(|e| malformed(&e));
        };
        let text = context.read_text(path)?;
        let place = path.display();
        let file: File = toml::from_str(&text).map_err(|error| {
            Failure::new(
                code::GRANT_FILE_INVALID,
                format!("{place} contains no grants"),
            )
            .with_cause(&error)
        })?;
        let grants = file.grant.into_iter().enumerate();
        let grants = grants.map(|(number, written)| {
            let number = number.saturating_add(1);
            let grant = written.grant(now, entropy);
            grant.map_err(|e| malformed(&format!("grant {number} of {place}: {e}")))
        });
        grants.collect()
    }
}

impl GrantFileEntry {
    /// Returns true if a time is given as a duration from now.
    pub fn has_relative_time(&self) -> bool {
        self.until
            .into_iter()
            .chain(self.review_by)
            .any(EndTime::is_relative)
    }

    /// Validates the grant and assigns it a new ID.
    pub fn grant(self, now: Timestamp, entropy: &dyn Entropy) -> Result<Grant, String> {
        let role = self.role.parse::<OperatorRole>();
        let role = role.map_err(|error| format!("{error}, not {:?}", self.role))?;
        let scope = match self.scope {
            Some(scope) => scope,
            None if role.can_be_scoped() => {
                return Err(format!("role {role} requires a scope, such as /acme"));
            }
            None => Scope::whole_trust_domain(),
        };
        let grant = Grant {
            id: GrantId::draw(entropy),
            who: self.who.into_iter().collect(),
            role,
            scope,
            until: self.until.map(|end| end.resolve(now)),
            review_by: self.review_by.map(|end| end.resolve(now)),
            basis: self.basis,
            created_at: now,
        };
        grant.validate().map_err(|e| e.to_string())?;
        Ok(grant)
    }
}

fn malformed(why: &str) -> Failure {
    Failure::new(code::GRANT_INVALID, "the grant is invalid").with_reason(why)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use clap::Parser as _;
    use mintmark_cli_common::output::Output;
    use mintmark_identity::entropy::SeededEntropy;
    use mintmark_runtime::host::Host;

    use super::*;
    use crate::args::{Cli, Command};
    use crate::command::grant::GrantCommand;

    fn grants(text: &str) -> Result<Vec<Grant>, String> {
        let file: File = toml::from_str(text).map_err(|e| e.to_string())?;
        let now = Timestamp::from_unix_secs(1_000);
        let entropy = SeededEntropy::new(1);
        let grants = file.grant.into_iter();
        grants.map(|one| one.grant(now, &entropy)).collect()
    }

    #[test]
    fn a_file_says_who_has_which_role_where() {
        let read = grants(
            r#"
            [[grant]]
            who = ["oidc:group:acme-leads", "factor:webauthn"]
            role = "tenant"
            scope = "/acme"
            review_by = "90d"

            [[grant]]
            who = ["oidc:group:audit"]
            role = "auditor"
            "#,
        )
        .unwrap();
        let [tenant, auditor] = read.as_slice() else {
            unreachable!("two grants were written");
        };
        assert_eq!(
            (tenant.role, tenant.scope.as_str()),
            (OperatorRole::Tenant, "/acme")
        );
        assert_eq!(tenant.who.len(), 2);
        let review = tenant.review_by.unwrap().unix_secs();
        assert_eq!(review, 1_000 + 90 * 86_400);
        assert!(auditor.scope.is_whole_trust_domain());
        assert_ne!(tenant.id, auditor.id);
    }

    #[tokio::test]
    async fn the_reason_becomes_the_basis_unless_one_is_given() {
        for (flags, basis) in [
            ("", ""),
            ("--reason a", "a"),
            ("--basis b", "b"),
            ("--reason a --basis b", "b"),
        ] {
            let line = format!("grant create --who a:b --role admin {flags}");
            let cli = Cli::try_parse_from(["mintmark"].into_iter().chain(line.split_whitespace()))
                .unwrap();
            let Command::Grant(GrantCommand::Create(args)) = cli.command else {
                panic!("{line}");
            };
            let context = Context::new(Host::os(), Output::new(cli.global.output), cli.global.args);
            assert_eq!(args.into_grants(&context).unwrap()[0].basis, basis);
        }
    }

    #[test]
    fn a_grant_that_gives_too_much_by_mistake_is_refused() {
        let one = |rest: &str| grants(&format!("[[grant]]\nwho = [\"a:b\"]\n{rest}"));
        assert!(
            one("role = \"tenant\"")
                .unwrap_err()
                .contains("requires a scope")
        );
        assert!(one("role = \"tennant\"").unwrap_err().contains("tennant"));
        assert!(one("role = \"admin\"\nscope = \"/acme\"").is_err());
        assert!(one("role = \"tenant\"\nscope = \"/acme/\"").is_err());
        assert!(one("role = \"tenant\"\nscope = \"/acme\"\nunitl = \"8h\"").is_err());
        assert!(grants("[[grant]]\nwho = []\nrole = \"admin\"").is_err());
    }
}
