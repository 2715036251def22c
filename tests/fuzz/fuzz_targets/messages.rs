//! Runs the target `messages` under libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    (fulcrum_fuzz::MESSAGES.read)(input);
});
