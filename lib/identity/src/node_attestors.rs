//! The table of node attestors.
//!
//! The CLI derives its lists from this table. The agent and the server match on [`AttestorKind`] exhaustively, so a new
//! row does not compile until both implement it. `docs/extending.md` explains how to add one.

/// The properties of a node attestor that code outside its implementation depends on.
#[derive(Debug, Clone, Copy)]
pub struct AttestorInfo {
    /// The attestation type on the wire, the selector kind, and the name of the configuration table.
    pub name: &'static str,
    /// A short description of the evidence, for help text.
    pub evidence: &'static str,
    /// Whether the evidence is bound to the agent's key. The replicated state depends on this value, so it must not
    /// change after a release.
    pub binds_key: bool,
    /// Whether a cloud provider issues the evidence. `doctor` reports node aliases that select such nodes if the
    /// attestor is not configured.
    pub is_cloud: bool,
    /// Whether the agent needs a token or certificate file. `agent init --attestor` offers the attestors that do not.
    pub needs_files: bool,
    /// Whether a node keeps the agent ID and selectors that it has in SPIRE, so that its entries can be imported.
    pub has_spire_ids: bool,
    /// All selector names, or `None` if the CLI does not check them for typos. In names that contain a colon, the second
    /// part is fixed.
    pub selector_names: Option<&'static [&'static str]>,
}

/// Generates the enum and its list from the same rows, so that the list cannot omit a variant.
macro_rules! node_attestors {
    ($($kind:ident { name: $name:literal, $($fields:tt)* })*) => {
        /// A node attestation method.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum AttestorKind {
            $(#[doc = concat!("`", $name, "`")] $kind,)*
        }

        impl AttestorKind {
            /// Returns every attestor, in the order of the table.
            pub fn all() -> impl Iterator<Item = Self> {
                [$(Self::$kind),*].into_iter()
            }

            /// Returns the attestor's row.
            #[must_use]
            pub const fn info(self) -> &'static AttestorInfo {
                match self {
                    $(Self::$kind => &AttestorInfo { name: $name, $($fields)* },)*
                }
            }
        }
    };
}

node_attestors! {
    JoinToken {
        name: "join_token",
        evidence: "Single-use join token",
        binds_key: false,
        is_cloud: false,
        needs_files: true,
        has_spire_ids: false,
        selector_names: None,
    }
    K8sPsat {
        name: "k8s_psat",
        evidence: "Kubernetes service account token",
        binds_key: false,
        is_cloud: false,
        needs_files: true,
        has_spire_ids: true,
        selector_names: None,
    }
    X509Pop {
        name: "x509pop",
        evidence: "Existing node certificate",
        binds_key: false,
        is_cloud: false,
        needs_files: true,
        has_spire_ids: true,
        selector_names: None,
    }
    Tpm {
        name: "tpm",
        evidence: "Enrolled TPM",
        binds_key: true,
        is_cloud: false,
        needs_files: false,
        has_spire_ids: true,
        selector_names: Some(&["pub_hash", "name"]),
    }
    AwsIid {
        name: "aws_iid",
        evidence: "EC2 instance identity document",
        binds_key: true,
        is_cloud: true,
        needs_files: false,
        has_spire_ids: true,
        selector_names: Some(&[
            "account_id", "region", "az", "image:id", "instance:id", "tag", "sg:id", "sg:name",
            "iamrole",
        ]),
    }
    AwsIam {
        name: "aws_iam",
        evidence: "AWS IAM role",
        binds_key: true,
        is_cloud: true,
        needs_files: false,
        has_spire_ids: false,
        selector_names: Some(&["account_id", "iamrole"]),
    }
    GcpIit {
        name: "gcp_iit",
        evidence: "Google Compute Engine instance identity token",
        binds_key: true,
        is_cloud: true,
        needs_files: false,
        has_spire_ids: true,
        selector_names: Some(&[
            "project-id", "zone", "instance-name", "sa", "tag", "label", "metadata",
        ]),
    }
    AzureImds {
        name: "azure_imds",
        evidence: "Azure VM identity",
        binds_key: true,
        is_cloud: true,
        needs_files: false,
        has_spire_ids: true,
        selector_names: Some(&[
            "subscription-id", "vm-name", "vm-location", "resource-group", "vmss-name", "vm-tag",
            "network-security-group", "virtual-network", "virtual-network-subnet",
        ]),
    }
}

impl AttestorKind {
    /// Returns [`AttestorInfo::name`].
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.info().name
    }

    /// Returns the attestor with exactly this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::all().find(|kind| kind.name() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_identifies_one_attestor() {
        for kind in AttestorKind::all() {
            assert_eq!(AttestorKind::from_name(kind.name()), Some(kind));
        }
    }

    #[test]
    fn released_attestors_keep_their_names_and_key_binding() {
        let binds_key = |name| AttestorKind::from_name(name).unwrap().info().binds_key;
        for name in ["aws_iam", "aws_iid", "azure_imds", "gcp_iit", "tpm"] {
            assert!(binds_key(name), "{name}");
        }
        for name in ["join_token", "k8s_psat", "x509pop"] {
            assert!(!binds_key(name), "{name}");
        }
    }
}
