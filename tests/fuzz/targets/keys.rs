//! Runs `fuzz_checks::keys` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::keys(input);
});
