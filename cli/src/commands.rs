//! The commands of `fulcrum`, one module for each.

pub mod apply;
pub mod bench;
pub mod cert;
pub mod completions;
pub mod demo;
pub mod dev;
pub mod failover;
pub mod keyspace;
pub mod lab;
pub mod metadata;
pub mod node;
pub mod placement;
pub mod replay;
pub mod scale;
pub mod status;
pub mod token;
pub mod tradeoff;

pub mod delete_range;
pub mod get;
pub mod lock;
pub mod outcome;
pub mod scan;
pub mod txn;
pub mod upgrade;
pub mod watch;

pub mod backup;
pub mod export;
pub mod import;

mod hot_slots;
pub mod write;
