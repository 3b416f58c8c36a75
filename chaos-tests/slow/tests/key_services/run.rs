//! `mintmark run` with secrets from Vault and OpenBao, which are configured with the output of `mintmark oidc setup`.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use chaos_tests::counterparts::{Counterpart, Vault, isolated};
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::wait::wait_until;

use crate::key_services::{block_on, open, scratch, token_file};

macro_rules! for_each_product {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            use super::{Counterpart, Workload, isolated};

            #[test]
            fn vault() {
                isolated(&[Counterpart::Vault], || super::$test(&Workload::start(Counterpart::Vault)));
            }

            #[test]
            fn openbao() {
                isolated(&[Counterpart::OpenBao], || super::$test(&Workload::start(Counterpart::OpenBao)));
            }
        }
    )*};
}

for_each_product!(
    stored_secrets_arrive_and_mistakes_are_explained,
    leases_are_renewed_until_their_maximum_ttl,
    a_standby_forwards_or_redirects,
    a_client_certificate_is_presented,
);

const POLICY: &str = r#"
echo 'path "+/data/*" { capabilities = ["read"] }
      path "secret/leased" { capabilities = ["read"] }' | vault policy write app -
"#;

/// A workload in a cluster that publishes its token keys.
struct Workload {
    cluster: DaemonCluster,
    product: Counterpart,
    /// The product's name in `oidc setup`, in references and in variables.
    names: [&'static str; 3],
}

impl Workload {
    fn start(product: Counterpart) -> Self {
        let mut cluster = DaemonCluster::create(mintmark_binary(), &[]);
        let (address, servers) = (free_address(), cluster.endpoints().servers.clone());
        cluster.edit_config(&servers[0].name, |text| {
            format!("{text}\n[openid]\nlisten = \"{address}\"\n")
        });
        for name in servers.iter().map(|one| one.name.as_str()).chain(["agent"]) {
            cluster.start(name);
        }
        let issuer = format!("--jwt-issuer=http://{address}");
        cluster.run_json_until_success(None, &["cluster", "settings", &issuer]);
        let names = match product {
            Counterpart::Vault => ["vault", "vault", "VAULT"],
            _ => ["openbao", "bao", "BAO"],
        };
        Self {
            cluster,
            product,
            names,
        }
    }

    /// Returns the script that makes a server trust the workload, with further settings of the role.
    fn trust(&self, settings: &str) -> String {
        let id = &self.cluster.endpoints().workload_spiffe_id;
        let setup = ["oidc", "setup", self.names[0], "--spiffe-id", id];
        let setup = self.cluster.run_json_until_success(None, &setup);
        let text = setup["text"].as_str().unwrap();
        let policies = format!("token_policies=default,app {settings}");
        format!(
            "{POLICY}{}",
            text.replace("token_policies=default", &policies)
        )
    }

    /// Runs a shell line in which `@:` and `@_` stand for the product's prefixes. Returns the exit code and all output.
    fn shell(&self, url: &str, line: &str) -> (i32, String) {
        let line = line.replace("@:", &format!("{}:", self.names[1]));
        let line = line.replace("@_", &format!("{}_", self.names[2]));
        let mut shell = Machine::at(self.cluster.directory()).shell(&format!("exec 2>&1; {line}"));
        let shell = shell.env(format!("{}_ADDR", self.names[2]), url);
        let output = shell.output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        (output.status.code().unwrap(), text)
    }

    /// Retries until the agent issues tokens with the new issuer.
    fn first_run(&self, url: &str, line: &str) -> String {
        wait_until("the login is accepted", Duration::from_secs(60), || {
            let (code, text) = self.shell(url, line);
            (code == 0).then_some(text)
        })
    }
}

fn print(reference: &str) -> String {
    format!("mintmark run --secret 'S=@:{reference}' -- printenv S")
}

fn a_client_certificate_is_presented(workload: &Workload) {
    let (vault, address) = crate::key_services::client_certificates::start(workload.product);
    vault.run(&workload.trust(""));
    vault.run("vault kv put secret/app password=root");
    let [ca, chain, key] = ["ca.pem", "client.pem", "client.key"].map(scratch);
    let password = print("secret/data/app#password");
    let line = format!("@_CACERT={ca:?} @_CLIENT_CERT={chain:?} @_CLIENT_KEY={key:?} {password}");
    assert_eq!(
        workload.first_run(&format!("https://{address}"), &line),
        "root\n"
    );
}

fn stored_secrets_arrive_and_mistakes_are_explained(workload: &Workload) {
    let vault = Vault::start(workload.product);
    vault.run(&workload.trust(""));
    vault.run(
        "vault kv put secret/app password=root
        vault kv put secret/old password=old
        vault kv delete secret/old
        vault secrets enable -path='R&D:kv' kv-v2",
    );
    let (url, password) = (vault.url(), print("secret/data/app#password"));
    assert_eq!(workload.first_run(&url, &password), "root\n");
    vault.run("vault kv put 'R&D:kv/my app' password=odd");

    let flags = |prefix: &str| {
        let flags = format!("run --{prefix}-address {url} --{prefix}-mount spiffe ");
        format!("@_ADDR=unix://unused {}", password.replace("run ", &flags))
    };
    let other_variables = format!("VAULT_ADDR={url} BAO_ADDR={url} @_ADDR= @_CACERT= {password}");
    let wrong_audience = password.replace("run ", "run --vault-audience other ");
    let two_servers = format!(
        "VAULT_ADDR={url} BAO_ADDR={url}/b mintmark run --secret A=vault:a#a --secret B=bao:b#b -- true"
    );
    for (line, code, expected) in [
        (flags("vault"), 0, "root"),
        (flags("bao"), 0, "root"),
        (other_variables, 0, "root"),
        (print("R&D:kv/data/my app#password"), 0, "odd"),
        (print("secret/app#password"), 4, "as secret/data/app"),
        (print("secret/data/app#pasword"), 3, "fields: password"),
        (print("secret/data/old#password"), 3, "was deleted"),
        (print("secret/data/absent#password"), 3, "404"),
        (wrong_audience, 4, "the audience (other)"),
        (two_servers, 2, "different servers"),
    ] {
        let (found, text) = workload.shell(&url, &line);
        assert!(
            found == code && text.contains(expected),
            "{line}: {found} {text}"
        );
    }
    // Only the root token is left, because every run revoked its login.
    let accessors = vault.run("vault list -format=yaml auth/token/accessors");
    assert_eq!(accessors.lines().count(), 1, "{accessors}");

    // Vault has namespaces only in its commercial editions.
    if workload.product == Counterpart::OpenBao {
        vault.run(&format!(
            "bao namespace create team; export BAO_NAMESPACE=team
            bao secrets enable -path=secret kv-v2
            {}
            bao kv put secret/app password=team",
            workload.trust("")
        ));
        let in_root = password.replace("run ", "run --vault-namespace / ");
        for (line, code, expected) in [
            (format!("BAO_NAMESPACE=team {password}"), 0, "team"),
            (format!("VAULT_NAMESPACE=team/ {password}"), 0, "team"),
            (format!("BAO_NAMESPACE=team {in_root}"), 0, "root"),
            (
                format!("BAO_NAMESPACE=taem {password}"),
                3,
                "namespace taem",
            ),
        ] {
            let (found, text) = workload.shell(&url, &line);
            assert!(
                found == code && text.contains(expected),
                "{line}: {found} {text}"
            );
        }
    }
}

fn leases_are_renewed_until_their_maximum_ttl(workload: &Workload) {
    // With this flag, the KV engine issues leases like a database engine.
    let vault = Vault::start_with(workload.product, &["-dev-leased-kv"]);
    vault.run(&workload.trust("token_ttl=9s token_max_ttl=15s"));
    vault.run("vault write secret/leased password=leased ttl=9s");
    let reference = "secret/leased#password";
    assert!(
        workload
            .first_run(&vault.url(), &print(reference))
            .contains("leased")
    );

    let line = format!(
        "mintmark run --secret 'S=@:{reference}' -- sh -c 'sleep 11; echo alive; sleep 11; exit 7'"
    );
    let (code, text) = workload.shell(&vault.url(), &line);
    let (before, after) = text.split_once("alive").unwrap();
    assert!(code == 7 && !before.contains("MM-3883"), "{text}");
    assert_eq!(text.matches("was renewed for only").count(), 1, "{text}");
    assert_eq!(after.matches("MM-3883").count(), 1, "{text}");
    assert!(after.trim_end().ends_with("get new ones"), "{text}");
}

fn a_standby_forwards_or_redirects(workload: &Workload) {
    let [active, standby] = Vault::start_pair(workload.product, &scratch("raft"));
    active.run(&format!(
        "vault secrets enable -path=secret kv-v2
        vault secrets enable transit
        vault write -f transit/keys/kek
        {}
        vault kv put secret/app password=replicated",
        workload.trust("")
    ));
    let password = print("secret/data/app#password");
    assert_eq!(workload.first_run(&active.url(), &password), "replicated\n");
    for url in [standby.url(), without_forwarding(standby.address())] {
        assert_eq!(
            workload.shell(&url, &password),
            (0, "replicated\n".to_owned())
        );
        let token = token_file(Vault::ROOT_TOKEN);
        let key = open(&format!(
            "service = 'vault'\naddress = '{url}'\nkey = 'kek'\n{token}"
        ));
        block_on(async { drop(key.wrap(b"secret", b"server").await.unwrap()) });
    }
}

/// Returns the URL of a relay that tells a standby not to forward, so that it redirects to the active server.
fn without_forwarding(standby: &str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, standby) = (
        format!("http://{}", listener.local_addr().unwrap()),
        standby.to_owned(),
    );
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (mut client, mut server) = (client.unwrap(), TcpStream::connect(&standby).unwrap());
            let mut request = BufReader::new(client.try_clone().unwrap());
            let mut first_line = String::new();
            request.read_line(&mut first_line).unwrap();
            write!(
                server,
                "{first_line}X-Vault-No-Request-Forwarding: true\r\n"
            )
            .unwrap();
            let mut response = server.try_clone().unwrap();
            std::thread::spawn(move || io::copy(&mut request, &mut server));
            std::thread::spawn(move || io::copy(&mut response, &mut client));
        }
    });
    url
}
