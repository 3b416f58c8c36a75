//! Checks a server's prerequisites for attesting AWS nodes.

use ca_server::config::Config;
use mintmark_attestation::{aws_iam, aws_iid};
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;

/// Checks the additional certificates configured for `aws_iid`. Problems with them do not prevent startup.
pub fn certificates(config: &Config, disk: &dyn Disk) -> Option<Finding> {
    let mut files = config.attestation.aws_iid.as_ref()?.certificate_files();
    let problem = files.find_map(|file| aws_iid::document::read_certificates(file, disk).err())?;
    Some(
        Finding::new("aws-certificates", Severity::Warning, problem)
            .with_reason("instances of that region may be unable to attest")
            .fix("save the region's RSA-2048 certificate there in PEM format, or correct `certificates`"),
    )
}

/// Makes the same AWS calls as the configured attestors, using this process's credentials.
pub async fn access(config: &Config, host: &Host) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(settings) = &config.attestation.aws_iid {
        let attestor = aws_iid::Attestor::new(host, settings);
        findings.push(finding("aws-iid", Box::pin(attestor.check_access()).await));
    }
    if let Some(settings) = &config.attestation.aws_iam {
        let attestor = aws_iam::Attestor::new(host, settings);
        findings.push(finding("aws-iam", Box::pin(attestor.check_access()).await));
    }
    findings
}

fn finding(id: &'static str, result: Result<(), String>) -> Finding {
    let method = id.replace('-', "_");
    match result {
        Ok(()) => Finding::ok(
            id,
            format!("the AWS APIs for {method} are reachable from this shell"),
        ),
        Err(problem) => Finding::new(
            id,
            Severity::Warning,
            format!("{method} cannot use AWS: {problem}"),
        )
        .with_reason(
            "if the server has the same AWS_* variables as this shell, new nodes cannot attest",
        )
        .fix("give the server network access to AWS and the permissions listed in `mintmark help guides/cloud-vms`"),
    }
}
