//! Runs the target `manifest` under libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    (fulcrum_fuzz::MANIFEST.read)(input);
});
