//! The pages of the manual that `mintmark help PAGE` prints.
//!
//! A server has no copy of the repository, and may have no internet access during an outage. The binary therefore
//! contains the runbooks, and every other page that a message refers to.

macro_rules! pages {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("../../docs/", $name, ".md"))),)*]
    };
}

const PAGES: &[(&str, &str)] = pages![
    "configuration",
    "configuration/agent",
    "configuration/server",
    "design/clocks",
    "guides/approvals",
    "guides/audit",
    "guides/audit-archive",
    "guides/auto-unseal",
    "guides/backup",
    "guides/brokers",
    "guides/ci-jobs",
    "guides/cloud-vms",
    "guides/cloud-vms-azure",
    "guides/cloud-vms-google",
    "guides/compliance",
    "guides/configuration-as-code",
    "guides/federation",
    "guides/key-services",
    "guides/kubernetes",
    "guides/kubernetes-clusters",
    "guides/operators",
    "guides/policies",
    "guides/root-in-hsm",
    "guides/secrets",
    "guides/tokens",
    "guides/tpm",
    "node-attestation",
    "quickstart",
    "roles",
    "runbooks/agent-offline",
    "runbooks/compromise",
    "runbooks/expiry",
    "runbooks/full-disk",
    "runbooks/kubernetes",
    "runbooks/lost-disk",
    "runbooks/lost-majority",
    "runbooks/maintenance",
    "runbooks/new-addresses",
    "runbooks/no-identity",
    "runbooks/node-problems",
    "runbooks/overload",
    "runbooks/replace-a-server",
    "runbooks/restore",
    "runbooks/reverted-disk",
    "runbooks/revoke",
    "runbooks/split-cluster",
    "runbooks/upstream-down",
    "runbooks/wrong-clock",
];

/// Returns a page, or the list of pages for `pages`.
pub fn find_page(name: &str) -> Option<String> {
    if name == "pages" {
        let lines = PAGES.iter().map(|(name, text)| {
            let title = text.lines().next().unwrap_or_default();
            format!("{name:36}{}", title.trim_start_matches('#'))
        });
        return Some(Vec::from_iter(lines).join("\n"));
    }
    // Links between pages, and messages from older servers, use file names.
    let name = name.split(".md").next()?;
    let name = name.trim_start_matches("../").trim_start_matches("docs/");
    let name = match name {
        // Earlier releases advise this name for MM-1315.
        "decisions/0031-clocks-of-servers" => "design/clocks",
        name => name,
    };
    let (_, text) = PAGES.iter().find(|(page, _)| *page == name)?;
    Some(text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn a_renamed_page_is_found_by_its_released_name() {
        let page = find_page("decisions/0031-clocks-of-servers").unwrap();
        assert!(page.contains("MM-1315"));
    }

    #[test]
    fn a_page_is_listed_and_found_by_its_file_name_and_hides_no_command() {
        let (command, list) = (Cli::command(), find_page("pages").unwrap());
        for (name, text) in PAGES {
            assert!(list.contains(name));
            assert!(command.find_subcommand(name).is_none(), "{name}");
            assert_eq!(
                find_page(&format!("../{name}.md#a")).unwrap(),
                text.trim_end()
            );
        }
    }
}
