//! Shell commands that install a connected cluster's agents and provide the servers with credentials for its Kubernetes
//! API.
//!
//! The names of the release and of its Secret must match the Helm chart.

use mintmark_proto::mintmark::kubernetes::v1::Cluster;

/// Renders the chart's token Secret as a kubeconfig. The shell inserts the address, which must come from the operator.
/// Values from the cluster are quoted, so that they cannot add keys such as `exec`.
const KUBECONFIG_TEMPLATE: &str = concat!(
    r#"{"apiVersion":"v1","kind":"Config","current-context":"c","#,
    r#""contexts":[{"name":"c","context":{"cluster":"c","user":"c"}}],"#,
    r#""clusters":[{"name":"c","cluster":{"server":"'"$server"'","certificate-authority-data":{{printf "%q" (index .data "ca.crt")}}}}],"#,
    r#""users":[{"name":"c","user":{"token":{{printf "%q" (base64decode .data.token)}}}}]}"#,
);

pub(super) struct Setup {
    pub helm_install: String,
    pub create_kubeconfig: String,
}

/// Quotes a word for a POSIX shell, if necessary.
fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:".contains(c);
    match word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

/// Returns the path that precedes `/ns/NAMESPACE/sa/ACCOUNT` in the pods' default identities.
fn pod_identity_prefix(identities: &[String]) -> &str {
    let first = identities.first().map_or("", String::as_str);
    let prefix = first.strip_suffix("/ns");
    let prefix = prefix.or_else(|| first.split_once("/ns/").map(|(prefix, _)| prefix));
    prefix.unwrap_or(first).trim_end_matches('/')
}

impl Setup {
    pub fn new(cluster: &Cluster, trust_domain: &str, addresses: &[String]) -> Self {
        let addresses = format!("{{{}}}", addresses.join(","));
        let has_signer = (!cluster.signer_name.is_empty()).to_string();
        let values = [
            ("trustDomain", trust_domain),
            ("clusterName", &cluster.name),
            ("externalServers", &addresses),
            (
                "podIdentityPrefix",
                pod_identity_prefix(&cluster.identities),
            ),
            ("podCertificates.enabled", &has_signer),
            ("podCertificates.signerName", &cluster.signer_name),
            ("customResources.className", &cluster.class_name),
        ];
        let values = values.iter().filter(|(_, value)| !value.is_empty());
        let values =
            values.map(|(key, value)| format!("--set {}", quote(&format!("{key}={value}"))));
        let values = values.collect::<Vec<_>>().join(" ");
        let (name, namespace) = (quote(&cluster.name), quote(&cluster.namespace));
        Self {
            helm_install: format!(
                "helm install mintmark mintmark-chart.tgz --namespace {namespace} --create-namespace {values}"
            ),
            create_kubeconfig: format!(
                "server=$(kubectl config view --minify -o 'jsonpath={{.clusters[0].cluster.server}}')\n\
                 (umask 077 && kubectl -n {namespace} get secret mintmark-server-token -o go-template='{KUBECONFIG_TEMPLATE}' >{name})"
            ),
        }
    }

    pub fn steps(&self, name: &str) -> String {
        format!(
            "\n1. With kubectl set to cluster {name}, install the agents:\n\n    {}\n\n\
             2. Write the servers' credentials for that cluster to the file {name}:\n\n    {}\n\n\
             3. Copy the file to /etc/mintmark/kubeconfigs/{name} on every server, or into its kubernetes.kubeconfig_dir. Only the server\n   \
             may read it. For permissions, and for servers that run in Kubernetes, see `mintmark help guides/kubernetes-clusters`.\n\n\
             The agents then start without a restart of the servers. `mintmark doctor` reports servers that cannot reach the cluster.\n",
            self.helm_install,
            self.create_kubeconfig.replace('\n', "\n    "),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_pod_identities_are_under_the_first_assigned_path() {
        for (path, prefix) in [
            ("/clusters/east", "/clusters/east"),
            ("/", ""),
            ("/ns", ""),
            ("/ns/shop", ""),
            ("/east/ns/shop", "/east"),
            ("/dns", "/dns"),
        ] {
            assert_eq!(pod_identity_prefix(&[path.to_owned()]), prefix, "{path}");
        }
    }
}
