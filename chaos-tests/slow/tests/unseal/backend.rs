//! The real key services. Each has the wrapping keys `kek1` and `kek2`, and the signing keys `ecdsa` and `rsa`.

use chaos_tests::counterparts::{Counterpart, Moto, SoftHsm, Vault, isolated};

use crate::unseal::site::{Site, write_secret};

const POLICY: &str = r#"
path "transit/encrypt/kek*" { capabilities = ["update"] }
path "transit/decrypt/kek*" { capabilities = ["update"] }
path "transit/sign/*" { capabilities = ["update"] }
path "transit/keys/*" { capabilities = ["read"] }
"#;

pub enum Backend {
    Transit(Vault),
    Pkcs11(SoftHsm),
    AwsKms(Moto),
}

/// Runs a test with a new site and a key service of this product.
pub fn with_backend(product: Counterpart, test: impl FnOnce(&mut Site, &Backend)) {
    let mut needs = vec![product];
    needs.extend((product == Counterpart::SoftHsm).then_some(Counterpart::Pkcs11Helper));
    isolated(&needs, || {
        let mut site = Site::new();
        let backend = Backend::start(product, &mut site);
        test(&mut site, &backend);
    });
}

impl Backend {
    pub fn start(product: Counterpart, site: &mut Site) -> Self {
        match product {
            Counterpart::SoftHsm => {
                let token = SoftHsm::create();
                token.generate("kek1", "AES:32");
                token.generate("kek2", "AES:32");
                token.generate("ecdsa", "EC:secp384r1");
                token.generate("rsa", "rsa:2048");
                Self::Pkcs11(token)
            }
            Counterpart::Moto => {
                let moto = Moto::start();
                moto.python(
                    "kms = client('kms')\n\
                     for name, spec in dict(kek1='SYMMETRIC_DEFAULT', kek2='SYMMETRIC_DEFAULT', ecdsa='ECC_NIST_P256', rsa='RSA_2048').items():\n \
                      usage = 'ENCRYPT_DECRYPT' if name.startswith('kek') else 'SIGN_VERIFY'\n \
                      key = kms.create_key(KeySpec=spec, KeyUsage=usage)['KeyMetadata']\n \
                      kms.create_alias(AliasName='alias/' + name, TargetKeyId=key['KeyId'])",
                );
                site.environment = moto.environment();
                Self::AwsKms(moto)
            }
            _ => {
                let vault = Vault::start(product);
                vault.run(&format!(
                    "vault secrets enable transit
                     vault write -f transit/keys/kek1; vault write -f transit/keys/kek2
                     vault write transit/keys/ecdsa type=ecdsa-p384; vault write transit/keys/rsa type=rsa-2048
                     echo '{POLICY}' | vault policy write mintmark -"
                ));
                let token = vault.run("vault token create -policy=mintmark -field=token");
                write_secret(&site.path("credential"), &format!("{token}\n"));
                Self::Transit(vault)
            }
        }
    }

    pub fn vault(&self) -> &Vault {
        match self {
            Self::Transit(vault) => vault,
            _ => panic!("not a transit engine"),
        }
    }

    /// Returns the TOML table `header`, which names this key.
    pub fn table(&self, site: &Site, header: &str, key: &str) -> String {
        let credential = site.path("credential");
        let settings = match self {
            Self::Transit(vault) => format!(
                "service = 'vault'\naddress = '{}'\nkey = '{key}'\ntoken_file = {credential:?}",
                vault.url()
            ),
            Self::Pkcs11(token) => token.key_table(key),
            Self::AwsKms(moto) => format!(
                "service = 'aws_kms'\nkey = 'alias/{key}'\nregion = '{}'\nendpoint = '{}'",
                Moto::REGION,
                moto.url()
            ),
        };
        format!("[{header}]\n{settings}\n")
    }

    /// Returns a table under `kek.services` for each key, named after it.
    pub fn kek_tables(&self, site: &Site, keys: &[&str]) -> String {
        let table = |key: &&str| self.table(site, &format!("kek.services.{key}"), key);
        keys.iter().map(table).collect()
    }

    /// Makes every key unusable, or usable again.
    pub fn set_outage(&self, is_down: bool) {
        match (self, is_down) {
            (Self::Transit(vault), true) => vault.run("vault operator seal"),
            (Self::Transit(vault), false) => {
                vault.run(&format!("vault operator unseal {}", vault.unseal_key()))
            }
            (Self::Pkcs11(token), true) => token.run("mv tokens unplugged; mkdir tokens"),
            (Self::Pkcs11(token), false) => token.run("mv unplugged/* tokens; rmdir unplugged"),
            (Self::AwsKms(moto), _) => moto.python(&format!(
                "kms = client('kms')\nfor key in kms.list_keys()['Keys']: kms.{}_key(KeyId=key['KeyId'])",
                if is_down { "disable" } else { "enable" }
            )),
        };
    }

    /// Makes a wrapping key unusable for good.
    pub fn lose_key(&self, key: &str) {
        match self {
            Self::Transit(vault) => vault.run(&format!(
                "vault write transit/keys/{key}/config deletion_allowed=true; vault delete transit/keys/{key}"
            )),
            Self::Pkcs11(token) => token.run(&format!("p11 --delete-object --type secrkey --label {key}")),
            Self::AwsKms(moto) => moto.python(&format!(
                "kms = client('kms')\nkms.disable_key(KeyId=kms.describe_key(KeyId='alias/{key}')['KeyMetadata']['KeyId'])"
            )),
        };
    }
}
