//! Tests of whole clusters. They form one test program, because each additional program adds build time.

mod console;
mod in_process;
#[cfg(target_os = "linux")]
mod processes;
mod reference;
mod tokens;
