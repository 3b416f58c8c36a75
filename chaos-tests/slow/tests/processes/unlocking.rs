//! Passphrases in files and systemd credentials, whose hashes are slow by design.

use chaos_tests::real_processes::unlocking::{Source, a_life_with};

#[test]
fn a_passphrase_in_a_file_unlocks_the_server() {
    a_life_with(Source::PassphraseFile);
}

#[test]
fn a_passphrase_in_a_systemd_credential_unlocks_the_server() {
    a_life_with(Source::PassphraseCredential);
}
