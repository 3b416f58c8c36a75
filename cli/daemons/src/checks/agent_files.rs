//! Checks the files that an agent needs to join: the trust bundle and the join token. Files that this user cannot
//! inspect are skipped.

use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::disk::Disk;
use node_agent::Config;
use node_agent::config::AttestationEvidence;

use super::named_files::{Content, check, expected, why_hidden};
use super::server_file::{file_problem_and_fix, is_permission_denied};

/// Returns the problems that prevent the agent from joining.
pub fn findings(config: &Config, disk: &dyn Disk) -> Vec<Finding> {
    // An agent that has already joined has the cluster's trust bundle and authenticates with its own key.
    if disk
        .exists(&config.data_dir.join("bundle.json"))
        .unwrap_or(true)
    {
        return Vec::new();
    }
    let token = match &config.evidence {
        AttestationEvidence::JoinTokenFile(path) => Some((path, true)),
        _ => None,
    };
    let bundle = config.trust_bundle_path.iter().map(|path| (path, false));
    let needed = bundle.chain(token);
    let needed = needed.filter(|(path, _)| !is_permission_denied(path, disk));
    let faults = needed.filter_map(|(path, is_secret)| {
        file_problem_and_fix(path, is_secret, disk)
            .or_else(|| {
                let kind = if is_secret {
                    Content::Secret
                } else {
                    Content::Bundle
                };
                let checked = why_hidden(path, disk)
                    .is_none()
                    .then(|| check(path, kind, &config.trust_domain, disk));
                let (problem, file) = (checked?.err()?, path.display());
                Some((
                    format!("{file} {problem}"),
                    format!("put {} there: {file}", expected(kind)),
                ))
            })
            .zip(Some(path))
    });
    let findings = faults.map(|((what, fix), path)| {
        Finding::new("files", Severity::Critical, what)
            .with_reason("the agent cannot join without it")
            .fix(fix)
            .with_targets([path.display()])
            .about("agent")
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mintmark_runtime::disk::{MODE_SECRET, OsDisk};

    use super::*;

    #[test]
    fn an_agent_that_has_not_joined_needs_its_token_and_one_that_has_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let text = format!(
            "trust_domain = 'example.org'\nserver_addresses = ['127.0.0.1:1']\ndata_dir = '{0}/data'\nkeys_dir = '{0}/keys'\n\
             socket_path = '{0}/api.sock'\nadmin_socket_path = '{0}/admin.sock'\njoin_token_file = '{0}/token'\n",
            folder.path().display()
        );
        let config = node_agent::config::parse(text.as_bytes(), Path::new("agent.toml")).unwrap();
        let found = || findings(&config, &OsDisk).len();
        let write = |name| OsDisk.write_atomic(&path(name), b"x", MODE_SECRET).unwrap();
        assert_eq!(found(), 1);
        write("token");
        assert_eq!(found(), 0);
        OsDisk.remove_file(&path("token")).unwrap();
        std::fs::create_dir(path("data")).unwrap();
        write("data/bundle.json");
        assert_eq!(found(), 0);
    }
}
