//! Tests of the services as real processes. They form one program, because each further program costs build time.

mod encrypted;
mod end_to_end;
mod handshakes;
mod placement;
mod readiness;
mod restored_metadata;
mod support;
mod tokens;
mod trouble;
