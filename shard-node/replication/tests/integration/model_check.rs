//! Exhaustive searches, which run the production core on three replicas.

mod sync;
mod voting;
