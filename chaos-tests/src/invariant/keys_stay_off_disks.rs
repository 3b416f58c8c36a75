//! P10: no workload's private key or secret is stored in plaintext on the disk of any agent or
//! server.

use std::collections::BTreeSet;

use super::{Invariant, InvariantInput};

pub struct KeysStayOffDisks;

/// Returns a PKCS#8 key from a position at which it is secret.
fn secret_part(key: &[u8]) -> Option<&[u8]> {
    match key.len() {
        // An RSA key starts with its public modulus.
        1_000.. => key.get(400..),
        // This is within an ECDSA scalar or an ML-DSA seed.
        _ => key.get(36..),
    }
}

impl Invariant for KeysStayOffDisks {
    fn name(&self) -> &'static str {
        "keys stay off disks"
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        // Looked for by their first eight bytes, which no other content has by chance.
        let oracle = &input.world.oracle;
        let keys = oracle.record_svid.iter();
        let keys = keys.filter_map(|one| secret_part(&one.private_key));
        let secrets = oracle.secrets.iter().map(|one| one.value.as_slice());
        let keys: BTreeSet<[u8; 8]> = keys
            .chain(secrets)
            .filter_map(|one| one.get(..8)?.try_into().ok())
            .collect();
        // A two-byte prefix filter rules out almost every disk offset without a lookup.
        let mut begins = vec![false; 1 << 16];
        for [first, second, ..] in &keys {
            begins[beginning(*first, *second)] = true;
        }
        for (name, machine) in &input.world.machines {
            for (path, content) in machine.disk().files() {
                let found = content.windows(8).any(|window| {
                    begins[beginning(window[0], window[1])]
                        && window
                            .try_into()
                            .is_ok_and(|window: [u8; 8]| keys.contains(&window))
                });
                if found {
                    return Err(format!(
                        "{} on {name} holds a workload's key or secret",
                        path.display()
                    ));
                }
            }
        }
        Ok(())
    }
}

fn beginning(first: u8, second: u8) -> usize {
    usize::from(u16::from_be_bytes([first, second]))
}
