//! Feeds arbitrary bytes to the parsers of ID tokens and their issuers' keys; the property is in the library.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mintmark_fuzz::id_token(data));
