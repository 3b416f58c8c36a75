//! Resolves the server's address, CA file and namespace from flags and variables.
//!
//! Environment variables are read only when a command refers to Vault or OpenBao, so invalid values cannot break other
//! commands.

use std::path::PathBuf;

use clap::Args;
use http::HeaderValue;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_runtime::environment::Environment;
use mintmark_runtime::http::address::WebAddress;

use crate::run::secret_binding::Product;

/// Flags for connecting to Vault or OpenBao.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Vault or OpenBao")]
pub struct OpenBaoArgs {
    /// Server URL (default: $VAULT_ADDR or $BAO_ADDR).
    #[arg(long = "vault-address", alias = "bao-address", value_name = "URL")]
    address: Option<WebAddress>,
    /// PEM file of CA certificates for verifying the server (default: $VAULT_CACERT or $BAO_CACERT, or else the system
    /// trust store).
    #[arg(long = "vault-ca", alias = "bao-ca", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Namespace of the login and the secrets, or / for the root (default: $VAULT_NAMESPACE or $BAO_NAMESPACE).
    #[arg(long = "vault-namespace", alias = "bao-namespace", value_name = "PATH")]
    namespace: Option<String>,
    /// Mount path of the auth method that trusts this cluster, as configured by `mintmark oidc setup`.
    #[arg(
        long = "vault-mount",
        alias = "bao-mount",
        value_name = "PATH",
        default_value = "spiffe"
    )]
    pub(super) mount: String,
    /// Role to log in with (default: derived from the SPIFFE ID path, such as shop-web for /shop/web).
    #[arg(long = "vault-role", alias = "bao-role", value_name = "NAME")]
    pub(super) role: Option<String>,
    /// Audience required by the role (default: vault for vault: references, openbao for bao: references).
    #[arg(
        long = "vault-audience",
        alias = "bao-audience",
        value_name = "AUDIENCE"
    )]
    audience: Option<String>,
}

/// Where to send requests.
#[derive(Debug, PartialEq, Eq)]
pub struct Settings {
    pub address: WebAddress,
    pub ca_file: Option<PathBuf>,
    /// The client certificate and its key.
    pub client_files: Option<(PathBuf, PathBuf)>,
    pub namespace: Option<HeaderValue>,
}

impl Product {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Vault => "Vault",
            Self::OpenBao => "OpenBao",
        }
    }

    /// Returns the product name used by `mintmark oidc setup`, which is also the default audience.
    pub(super) fn keyword(self) -> String {
        self.name().to_lowercase()
    }

    /// Returns the environment variable prefixes for this product and for the other product.
    fn variable_prefixes(self) -> [&'static str; 2] {
        match self {
            Self::Vault => ["VAULT", "BAO"],
            Self::OpenBao => ["BAO", "VAULT"],
        }
    }
}

impl OpenBaoArgs {
    pub(super) fn audiences(&self, products: &[Product]) -> Vec<String> {
        match &self.audience {
            Some(audience) => vec![audience.clone()],
            None => products.iter().map(|product| product.keyword()).collect(),
        }
    }

    /// Flags take precedence, followed by this product's environment variables. The other product's variables are used
    /// as a fallback, unless their address points to a different server.
    pub(super) fn resolve(
        &self,
        product: Product,
        environment: &Environment,
    ) -> Result<Settings, Failure> {
        let variable = |prefix: &str, suffix: &str| {
            let value = environment.get(&format!("{prefix}_{suffix}"))?.trim();
            Some(value).filter(|value| !value.is_empty())
        };
        let [own, other] = product.variable_prefixes();
        let from = |prefix| variable(prefix, "ADDR").map(|text| parse_address(prefix, text));
        let address = self.address.clone().map(Ok);
        let address = address.or_else(|| from(own)).or_else(|| from(other));
        let address = address.ok_or_else(|| {
            misconfigured(format!("the address of {} is not set", product.name())).with_next_step(
                format!("add --vault-address https://HOST:8200, or set {own}_ADDR"),
            )
        })??;
        let is_same_server = from(other).is_none_or(|one| one.is_ok_and(|one| one == address));
        let setting = |suffix| {
            variable(own, suffix).or_else(|| variable(other, suffix).filter(|_| is_same_server))
        };
        let namespace = self.namespace.as_deref().or_else(|| setting("NAMESPACE"));
        let namespace = namespace.map(|name| name.trim_matches('/'));
        let namespace = namespace.filter(|name| !name.is_empty());
        let namespace = namespace.map(HeaderValue::from_str).transpose();
        let ca_file = self.ca_file.clone();
        let chain = setting("CLIENT_CERT").filter(|_| address.is_https());
        Ok(Settings {
            client_files: chain
                .map(|chain| (chain.into(), setting("CLIENT_KEY").unwrap_or(chain).into())),
            ca_file: ca_file.or_else(|| setting("CACERT").map(PathBuf::from)),
            namespace: namespace.map_err(|_| {
                misconfigured("the namespace contains a control character".to_owned())
                    .with_next_step(format!("correct --vault-namespace or {own}_NAMESPACE"))
            })?,
            address,
        })
    }
}

/// The error does not quote the address, which may contain a password.
fn parse_address(prefix: &str, text: &str) -> Result<WebAddress, Failure> {
    text.parse().map_err(|error| {
        misconfigured(format!("{prefix}_ADDR {error}"))
            .with_next_step("correct the variable, or override it with --vault-address")
    })
}

pub(super) fn misconfigured(what: String) -> Failure {
    Failure::new(code::OPENBAO_FAILED, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the address, namespace and CA file, or the error.
    fn resolve(args: &OpenBaoArgs, product: Product, variables: &str) -> String {
        let variables = variables.split(' ').filter_map(|one| one.split_once('='));
        match args.resolve(product, &variables.collect()) {
            Ok(found) => {
                let host = found.address.host_and_port();
                format!("{host} {:?} {:?}", found.namespace, found.ca_file)
            }
            Err(failure) => failure.message().to_owned(),
        }
    }

    #[test]
    fn variables_of_both_products_apply_unless_they_are_for_another_server() {
        let two = "BAO_ADDR=https://b VAULT_ADDR=https://v VAULT_NAMESPACE=n/ VAULT_CACERT=c";
        let one = "BAO_ADDR=https://v/ VAULT_ADDR=https://v VAULT_NAMESPACE=n VAULT_CACERT=c";
        let empty = "BAO_ADDR= BAO_CACERT= VAULT_ADDR=https://v\r VAULT_NAMESPACE=/";
        let unused = "BAO_ADDR=unix://x VAULT_ADDR=https://v";
        let complete = r#"v:443 Some("n") Some("c")"#;
        for (product, variables, expected) in [
            (Product::Vault, two, complete),
            (Product::OpenBao, two, "b:443 None None"),
            (Product::OpenBao, one, complete),
            (Product::OpenBao, empty, "v:443 None None"),
            (Product::Vault, unused, "v:443 None None"),
            (Product::OpenBao, unused, "BAO_ADDR is not an address"),
            (Product::Vault, "BAO_ADDR=https://b", "b:443 None None"),
            (Product::Vault, "VAULT_ADDR=", "the address of Vault is not"),
        ] {
            let found = resolve(&OpenBaoArgs::default(), product, variables);
            assert!(found.starts_with(expected), "{variables}: {found}");
        }
    }

    #[test]
    fn flags_override_unusable_variables() {
        let args = OpenBaoArgs {
            address: "https://f".parse().ok(),
            namespace: Some("/".to_owned()),
            ..OpenBaoArgs::default()
        };
        let found = resolve(&args, Product::Vault, "VAULT_ADDR=x VAULT_NAMESPACE=n");
        assert_eq!(found, "f:443 None None");
    }
}
