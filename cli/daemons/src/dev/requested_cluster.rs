//! Compares the flags of `mintmark dev` with the cluster already in the directory.
//!
//! The options cannot be changed after the first start, because they are recorded in the cluster's log. Starting again
//! with different options fails before anything is modified.

use std::time::Duration;

use mintmark_cli_common::duration::Seconds;
use mintmark_client::failure::Failure;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_runtime::disk::Disk;

use super::args::DevArgs;
use crate::dev_cluster::cluster_options::ClusterOptions;
use crate::dev_cluster::layout::{DevClusterSpec, DevDirectory};

/// Default X.509-SVID TTL, short enough to watch SVIDs rotate.
const X509_TTL: Seconds = Seconds(120);

/// Returns the options from the flags, with defaults applied.
pub fn cluster_options(args: &DevArgs) -> ClusterOptions {
    ClusterOptions {
        pq: args.pq.unwrap_or_default(),
        x509_ttl: args.x509_ttl.unwrap_or(X509_TTL),
        ca_ttl: args.ca_ttl,
    }
}

/// Returns the number of servers for a new cluster.
pub fn server_count(args: &DevArgs) -> usize {
    usize::from(args.servers.unwrap_or(1))
}

/// Loads the spec from a previous run, if any, without changing anything.
///
/// # Errors
///
/// Fails if the existing cluster conflicts with the flags, or if no cluster exists yet and the requested TTLs are
/// incompatible.
pub fn load_existing_spec(
    args: &DevArgs,
    layout: &DevDirectory,
    disk: &dyn Disk,
) -> Result<Option<DevClusterSpec>, Failure> {
    let Some(plan) = layout.read_spec(disk)? else {
        // Fail early: a server would reject these TTLs later.
        cluster_options(args).ttl_policy().map_err(|e| {
            let what = "the TTLs are incompatible";
            Failure::new(code::DEV_TTLS_INVALID, what).with_cause(&e)
        })?;
        return Ok(None);
    };
    let asked = args.trust_domain.as_ref().map(TrustDomain::as_str);
    if let Some(asked) = asked.filter(|asked| *asked != plan.trust_domain) {
        let what = "the directory belongs to a different trust domain";
        return Err(Failure::new(code::DEV_DOMAIN_DIFFERS, what)
            .with_reason(format!("{} is not {asked}", plan.trust_domain))
            .with_next_step("omit --trust-domain, or choose another directory"));
    }
    let differences = differences(args, &plan);
    if differences.is_empty() {
        return Ok(Some(plan));
    }
    let what = format!(
        "{} contains a cluster that was created with different flags",
        layout.root().display()
    );
    Err(Failure::new(code::DEV_FLAGS_DIFFER, what)
        .with_reason(differences.join("\n"))
        .with_next_step(
            "nothing was changed: omit these flags to start the existing cluster, or create a new one with a \
             different --dir",
        ))
}

/// Describes each flag that conflicts with the existing cluster.
fn differences(args: &DevArgs, plan: &DevClusterSpec) -> Vec<String> {
    let mut differences = Vec::new();
    let mut compare = |flag: &str, asked: Option<String>, made: Option<String>| {
        let Some(asked) = asked else { return };
        if made.as_ref() != Some(&asked) {
            let made = made.unwrap_or_else(|| "an unknown value".to_owned());
            differences.push(format!("--{flag} {asked}: it was created with {made}"));
        }
    };
    compare(
        "servers",
        args.servers.map(|count| count.to_string()),
        Some(plan.servers.len().to_string()),
    );
    let shape = plan.shape;
    compare(
        "pq",
        args.pq.map(|pq| pq.as_str().to_owned()),
        shape.map(|shape| shape.pq.as_str().to_owned()),
    );
    compare(
        "x509-svid-ttl",
        args.x509_ttl.map(|ttl| ttl.to_string()),
        shape.map(|shape| shape.x509_ttl.to_string()),
    );
    let seconds = |ttl: Duration| format!("{}s", ttl.as_secs());
    compare(
        "ca-ttl",
        args.ca_ttl.map(|ttl| ttl.to_string()),
        // If the flag was omitted at creation, passing the server's default value is not a conflict.
        shape
            .and_then(|shape| shape.ttl_policy().ok())
            .map(|ttl| seconds(ttl.ca)),
    );
    differences
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;
    use crate::dev_cluster::layout::DevServerSpec;

    fn args(flags: &[&str]) -> DevArgs {
        let command = DevArgs::augment_args(clap::Command::new("dev")).no_binary_name(true);
        DevArgs::from_arg_matches(&command.try_get_matches_from(flags).unwrap()).unwrap()
    }

    fn plan(flags: &[&str]) -> DevClusterSpec {
        let args = args(flags);
        let server = DevServerSpec {
            name: "server".to_owned(),
            api: String::new(),
            peer: String::new(),
            http: String::new(),
            bundle_endpoint: String::new(),
        };
        DevClusterSpec {
            version: 1,
            trust_domain: "example.org".to_owned(),
            servers: vec![server; server_count(&args)],
            shape: Some(cluster_options(&args)),
        }
    }

    #[test]
    fn what_is_the_same_or_not_asked_for_is_no_difference() {
        let made = [
            "--servers",
            "3",
            "--pq",
            "hybrid",
            "--x509-svid-ttl",
            "30s",
            "--ca-ttl",
            "10m",
        ];
        let plan = plan(&made);
        assert!(differences(&args(&[]), &plan).is_empty());
        assert!(differences(&args(&made), &plan).is_empty());
        let same = ["--x509-svid-ttl", "30s", "--ca-ttl", "600s"];
        assert!(differences(&args(&same), &plan).is_empty());
    }

    #[test]
    fn defaults_may_be_asked_for_by_their_values() {
        let values = [
            "--servers",
            "1",
            "--pq",
            "off",
            "--x509-svid-ttl",
            "2m",
            "--ca-ttl",
            "24h",
        ];
        assert!(differences(&args(&values), &plan(&[])).is_empty());
    }

    #[test]
    fn each_flag_that_differs_is_named_with_what_is_there() {
        let asked = [
            "--servers",
            "2",
            "--pq",
            "hybrid",
            "--x509-svid-ttl",
            "1m",
            "--ca-ttl",
            "1h",
        ];
        let found = differences(&args(&asked), &plan(&[]));
        let expected = [
            "--servers 2: it was created with 1",
            "--pq hybrid: it was created with off",
            "--x509-svid-ttl 60s: it was created with 120s",
            "--ca-ttl 3600s: it was created with 86400s",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_directory_from_before_the_shape_was_noted_starts_without_flags() {
        let older: DevClusterSpec = serde_json::from_str(
            r#"{"version":1,"trust_domain":"example.org",
                "servers":[{"name":"server-1","api":"a","peer":"b","http":"c"}]}"#,
        )
        .unwrap();
        assert!(differences(&args(&[]), &older).is_empty());
        assert_eq!(differences(&args(&["--pq", "off"]), &older).len(), 1);
    }
}
