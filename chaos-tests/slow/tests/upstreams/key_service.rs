//! Agents of a cluster whose root key is in a key service.

use chaos_tests::counterparts::{Counterpart, Vault, isolated};

use crate::upstreams::site::Site;

/// The root outlives every authority, so the banned agent's SVID still verifies.
#[test]
fn a_ban_holds_and_does_not_delay_a_rotation() {
    isolated(&[Counterpart::OpenBao], || {
        let (mut site, vault) = (Site::new(&[]), Vault::start(Counterpart::OpenBao));
        let (root, token) = (site.path("root.pem"), site.path("bao.token"));
        vault.run(&format!(
            "bao secrets enable transit; bao write transit/keys/root type=ecdsa-p256
             umask 077; echo {} >{token}",
            Vault::ROOT_TOKEN
        ));
        let table = format!(
            "[upstream.key_service]\ncertificate = '{root}'\n\
             signing_key = {{ service = 'openbao', address = '{}', key = 'root', token_file = '{token}' }}\n",
            vault.url()
        );
        site.configure("server-1", &table);
        site.shell
            .runs("mintmark server root-certificate --config config/server-1.toml");
        site.start("server-1");
        site.cluster.start("agent");
        site.shell
            .runs("mintmark authority rotate --kind x509 --wait");
        site.wait_for_root("root");

        let agent = site.cluster.agents().pop_first().unwrap();
        site.shell.runs(&format!("mintmark agent ban {agent}"));
        site.eventually("! mintmark x509 fetch");
        let before = site.active();
        site.shell
            .runs("mintmark authority rotate --kind x509 --wait");
        assert_ne!(site.active(), before);
        site.shell.fails("mintmark x509 fetch");
    });
}
