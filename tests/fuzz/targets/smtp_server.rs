//! Runs `fuzz_checks::smtp_server` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::smtp_server(input);
});
