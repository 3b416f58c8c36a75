//! Feeds arbitrary bytes to the parser of Go durations; the property is in `src/duration.rs`.
#![no_main]

#[path = "../src/duration.rs"]
mod duration;

libfuzzer_sys::fuzz_target!(|data: &[u8]| duration::go_duration(data));
