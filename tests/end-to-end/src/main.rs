//! Tests of whole clusters. They form one test program, because each additional program adds build time.
//!
//! `processes` starts the programs that cargo has built, so run `cargo build` first if you test only this package.

mod in_process;
mod processes;
mod tokens;
