//! The result of a check, and how results are printed.
//!
//! Finding IDs are stable, and applying the suggested fix clears the finding. An `ok` finding states only what was
//! actually observed. A check that could not run reports `info`, and a check that can only detect failures reports
//! nothing unless it detects a failure.

use clap::ValueEnum;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::OutputFormat;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use serde::Serialize;

/// Findings that are the same on every server of a cluster.
const CLUSTER_FINDING_IDS: &[&str] = &[
    "emergency",
    "split",
    "lost-commits",
    "other-cluster",
    "compromise",
    "pins",
    "rotation",
    "stranded",
    "exposed",
    "quorum",
    "servers",
    "agents",
    "agent-names",
    "classical-agents",
    "entry-key-types",
    "node-attestors",
    "node-clocks",
    "node-clones",
    "node-expiry",
    "node-panics",
    "node-responses",
    "node-storage",
    "states",
    "backup",
    "backup-key",
    "peer-keys",
    "restore",
    "witnesses",
    "audit-archive",
    "archive-disk",
    "archive-expiry",
    "archive-logs",
    "upgrade",
    "development",
    "authorities",
    "tainted",
    "issuer",
    "jwt-svids",
    "federation",
    "federation-pq",
    "entry-ttls",
    "entry-names",
    "requests",
    "issuer-keys",
];

/// Cluster findings that can occur several times, each about different objects.
const PER_OBJECT_FINDING_IDS: [&str; 2] = ["entry-names", "requests"];

/// Per-server findings whose text varies slightly between measurements, or depending on which server reports them.
const MEASURED_FINDING_IDS: [&str; 8] = [
    "audit-log",
    "clock",
    "issuance",
    "latency",
    "replication",
    "sync",
    "unseal",
    "vault",
];

/// The commands that create a backup. The key must not be generated on a server.
pub const BACKUP_INSTRUCTIONS: [&str; 2] = [
    "mintmark backup keygen backup.key # on your own machine; prints the recipient",
    "mintmark backup create cluster.backup --recipient RECIPIENT # on a server",
];

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The check passed.
    #[value(skip)]
    Ok,
    /// No action is required.
    Info,
    /// The service works but is at risk.
    Warning,
    /// The service is failing or about to fail.
    Critical,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The check's stable ID.
    pub id: &'static str,
    /// The subject: the name of a server, `agent` or `cluster`.
    pub about: String,
    pub severity: Severity,
    /// A description of the finding.
    pub what: String,
    /// Why that matters.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub why: &'static str,
    /// The command or instruction that fixes it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub fix: String,
    /// The servers or files that the fix acts on, for callers that adapt the finding.
    #[serde(skip)]
    pub targets: Vec<String>,
    /// The fix without its remark, if it is a `mintmark` command that must run on the server.
    #[serde(skip)]
    pub server_command: Option<String>,
}

impl Finding {
    /// Creates a passing finding.
    pub fn ok(id: &'static str, what: impl Into<String>) -> Self {
        Self::new(id, Severity::Ok, what)
    }

    pub fn new(id: &'static str, severity: Severity, what: impl Into<String>) -> Self {
        Self {
            id,
            about: CLUSTER_SUBJECT.to_owned(),
            severity,
            what: what.into(),
            why: "",
            fix: String::new(),
            targets: Vec::new(),
            server_command: None,
        }
    }

    pub fn would_not_unseal(problem: &str) -> Self {
        Self::new("unseal", Severity::Critical, format!("would not unseal after a restart: {problem}"))
            .with_reason("while the server runs, it can still reseal its vault under another key")
            .fix(
                "do not restart it. Restore the key and the configuration. If the key is lost, set `kek.file` to a new \
                 file in its `keys_dir` as the only local key, and run `mintmark cluster migrate-kek --to local`, which \
                 applies to all servers",
            )
    }

    pub fn classical_backup_key(what: &str) -> Self {
        Self::new("backup-key", Severity::Info, what)
            .with_reason("a backup contains every key, and a future quantum computer could decrypt a copy made today")
            .fix(
                "on your own machine, run `mintmark backup keygen backup-pq.key`, and use its recipient for all new \
                 backups; keep the old key for the existing ones",
            )
    }

    pub fn with_reason(self, why: &'static str) -> Self {
        Self { why, ..self }
    }

    pub fn with_targets(self, targets: impl IntoIterator<Item = impl ToString>) -> Self {
        let targets = targets.into_iter().map(|one| one.to_string()).collect();
        Self { targets, ..self }
    }

    pub fn fix(self, fix: impl Into<String>) -> Self {
        Self {
            fix: fix.into(),
            targets: Vec::new(),
            server_command: None,
            ..self
        }
    }

    /// Returns the commands of the fix, in order. Words in capitals, such as `FILE`, are values that only the operator knows.
    pub fn commands(&self) -> Vec<String> {
        split_commands(&self.fix)
    }

    pub fn about(self, about: &str) -> Self {
        let about = about.to_owned();
        Self { about, ..self }
    }

    /// Attributes the finding to this server, unless it applies to the whole cluster.
    pub fn about_unless_cluster_wide(self, name: &str) -> Self {
        if self.about == CLUSTER_SUBJECT && !CLUSTER_FINDING_IDS.contains(&self.id) {
            self.about(name)
        } else {
            self
        }
    }

    /// Rewrites the fix for an operator who is on a different machine, where running the command would have no effect.
    pub(crate) fn for_another_machine(self) -> Self {
        let is_command = ["mintmark ", "timedatectl "]
            .iter()
            .any(|program| self.fix.starts_with(program));
        if !is_command || self.fix.starts_with("mintmark help ") || self.fix.contains(" # ") {
            return self;
        }
        let server = match self.about.as_str() {
            CLUSTER_SUBJECT => "a server",
            name => name,
        };
        let fix = format!("{} # on {server}", self.fix);
        let server_command = self.fix.starts_with("mintmark ").then(|| self.fix.clone());
        Self {
            fix,
            server_command,
            ..self
        }
    }

    /// Formats the finding for the terminal.
    pub fn text(&self) -> String {
        let (severity, id) = (self.severity.name(), self.id);
        let mut text = format!("  {severity:<8}  {id:<13}  {}: {}", self.about, self.what);
        for (title, words) in [("why", self.why), ("fix", &self.fix)] {
            if !words.is_empty() {
                text.push_str(&format!("\n{:27}{title}: {words}", ""));
            }
        }
        text
    }
}

/// Returns the commands of a line such as `a && b # remark`, and none for prose or a reference to the manual.
fn split_commands(fix: &str) -> Vec<String> {
    // `install` and `test` can also begin a sentence.
    const STARTS: [&str; 11] = [
        "chmod ",
        "chown ",
        "install -",
        "kubectl ",
        "mintmark ",
        "mkdir ",
        "sed ",
        "systemctl ",
        "test !",
        "timedatectl ",
        "touch ",
    ];
    let line = fix.split_once(" # ").map_or(fix, |(line, _)| line);
    let is_command = STARTS.iter().any(|start| line.starts_with(start));
    if !is_command
        || line.starts_with("mintmark help ")
        || line.contains('`')
        || line.contains(", ")
    {
        return Vec::new();
    }
    line.split(" && ")
        .map(|one| one.trim().to_owned())
        .collect()
}

/// Advice shown when the key-encryption key is missing on a remote server.
pub(crate) const KEK_LOCATION_HINT: &str =
    "run `mintmark doctor` on that machine: it shows where the key belongs";

/// The subject of a finding that is the same on every server.
pub const CLUSTER_SUBJECT: &str = "cluster";

/// Prints the findings, most severe first, and fails if any has a severity of `fail_on` or higher.
pub fn report_findings(
    findings: Vec<Finding>,
    fail_on: Severity,
    context: &Context,
) -> Result<(), Failure> {
    let findings = worst_first(findings);
    print_findings(&findings, context)?;
    let reached = findings.iter().filter(|one| one.severity >= fail_on);
    match reached.count() {
        0 => Ok(()),
        count => {
            let word = fail_on.name();
            let what = format!(
                "{count} of {} findings are at or above `{word}`",
                findings.len()
            );
            Err(Failure::new(code::DOCTOR_FINDINGS, what))
        }
    }
}

/// A finding reported by several servers is printed only once.
fn worst_first(findings: Vec<Finding>) -> Vec<Finding> {
    let mut sorted = findings;
    sorted.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let mut unique: Vec<Finding> = Vec::new();
    for finding in sorted {
        let is_of_one = finding.about == CLUSTER_SUBJECT
            && !PER_OBJECT_FINDING_IDS.contains(&finding.id)
            || MEASURED_FINDING_IDS.contains(&finding.id);
        let is_same = |known: &Finding| {
            let is_about_it = (known.id, &known.about) == (finding.id, &finding.about);
            is_about_it && (is_of_one || known.what == finding.what)
        };
        if !unique.iter().any(is_same) {
            unique.push(finding);
        }
    }
    unique
}

fn print_findings(findings: &[Finding], context: &Context) -> Result<(), Failure> {
    match context.output.format() {
        OutputFormat::Table | OutputFormat::Wide => {
            let lines: Vec<String> = findings.iter().map(Finding::text).collect();
            context.output.print_lines(&lines.join("\n"))
        }
        _ => {
            let describe = |finding: &Finding| {
                record! {
                    _: finding => flatten;
                    "commands": finding.commands() => omit_empty;
                    _: finding.id => column("ID");
                }
            };
            context
                .output
                .print_records(findings.iter().map(describe), "findings")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_line_has_commands() {
        let commands = |fix: &str| Finding::ok("test", "").fix(fix).commands();
        assert_eq!(
            commands("chown a b && mintmark doctor # on ca1"),
            ["chown a b", "mintmark doctor"]
        );
        for prose in [
            "mintmark help MM-1012",
            "only if it is lost: `mintmark cluster remove 3`",
            "chmod 600 key, then restart",
        ] {
            assert!(commands(prose).is_empty(), "{prose}");
        }
    }
}
