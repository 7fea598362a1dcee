//! Runs `fuzz_checks::smtp_client` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::smtp_client(input);
});
