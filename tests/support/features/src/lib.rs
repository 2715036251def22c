//! Lets `cargo test -p CRATE` reuse the build of the whole workspace. This crate has no code.
//!
//! Cargo enables only the features that the selected crates need, and compiles a library again for each set of
//! features. Every crate has this one as a dev-dependency, and this one depends on all libraries. All tests therefore
//! get the same features. The programs are not affected.
//!
//! Features of the workspace's own crates are missing here, because each edit would then rebuild those crates for every
//! test. A crate enables them in its own dev-dependencies. `cargo xtask test --all` checks that the build is reused.
