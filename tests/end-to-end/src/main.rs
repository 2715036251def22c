//! Tests of whole clusters. They form one test program, because each additional program adds build time.
//!
//! `processes` starts the programs that cargo has built, so run it with `cargo test processes::`, without `-p`.

mod in_process;
mod processes;
mod reference;
mod tokens;
