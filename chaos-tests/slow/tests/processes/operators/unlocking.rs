//! The key-encryption key of a server, from each place where it may be: the right one, another one, none.

use chaos_tests::real_processes::unlocking::{Source, a_life_with};

#[test]
fn a_key_file_unlocks_the_server() {
    a_life_with(Source::KeyFile);
}

#[test]
fn a_systemd_credential_unlocks_the_server() {
    a_life_with(Source::Credential);
}

#[test]
fn a_passphrase_in_the_environment_unlocks_the_server() {
    a_life_with(Source::PassphraseVariable);
}
