//! Checks a server's prerequisites for attesting VMs on Google Cloud and Azure.

use ca_server::config::Config;
use mintmark_attestation::{AttestationError, azure_imds, gcp_iit};
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;

/// Checks the additional root certificates configured for `azure_imds`. Problems with them do not prevent startup.
pub fn roots(config: &Config, disk: &dyn Disk) -> Option<Finding> {
    let settings = config.attestation.azure_imds.as_ref()?;
    let problem = settings.read_extra_roots(disk).err()?;
    Some(
        Finding::new("machine-authorities", Severity::Warning, problem)
            .with_reason("no node can attest with azure_imds")
            .fix("save the CA certificates there in PEM format, or correct `ca_bundle_paths`"),
    )
}

/// Makes the same cloud API calls as the configured attestors, using this process's credentials.
pub async fn access(config: &Config, host: &Host) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(settings) = &config.attestation.gcp_iit {
        let attestor = gcp_iit::Attestor::new(host, settings);
        let result = Box::pin(attestor.check_access()).await;
        findings.push(finding("gcp-iit", "Google", result));
    }
    if let Some(settings) = &config.attestation.azure_imds {
        let attestor = azure_imds::Attestor::new(host, settings);
        let result = Box::pin(attestor.check_access()).await;
        findings.extend(result.map(|result| finding("azure-imds", "Azure", result)));
    }
    findings
}

fn finding(id: &'static str, cloud: &str, result: Result<(), AttestationError>) -> Finding {
    let (method, guide) = (id.replace('-', "_"), cloud.to_lowercase());
    match result {
        Ok(()) => Finding::ok(id, format!("the {cloud} APIs for {method} are reachable from this shell; at most 10 projects \
             or subscriptions were checked")),
        Err(error) => Finding::new(id, Severity::Warning, format!("{method} {error}"))
            .with_reason("if the server has the same credentials as this shell, attestation or pruning fails")
            .fix(format!("give the server network access and the permissions listed in `mintmark help guides/cloud-vms-{guide}`")),
    }
}
