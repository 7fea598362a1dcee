//! Runs `fuzz_checks::spf` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::spf(input);
});
