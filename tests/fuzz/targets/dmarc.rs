//! Runs `fuzz_checks::dmarc` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::dmarc(input);
});
