//! Runs the target `tokens` under libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    (fulcrum_fuzz::TOKENS.read)(input);
});
