//! The commands of `fulcrum`, one module for each.

// Running and operating a cluster.
pub mod advise;
pub mod apply;
pub mod bench;
pub mod cert;
pub mod completions;
pub mod console;
pub mod demo;
pub mod dev;
pub mod failover;
mod failover_risks;
pub mod keyspace;
pub mod lab;
pub mod metadata;
pub mod node;
pub mod placement;
pub mod replay;
pub mod setup;
pub mod status;
pub mod token;
pub mod tradeoff;
pub mod trial;
pub mod upgrade;

// Keys and transactions.
pub mod delete_range;
pub mod get;
pub mod lock;
pub mod locks;
pub mod outcome;
mod prefix_hint;
pub mod scan;
pub mod txn;
pub mod watch;
pub mod write;

// Copying data to and from files.
pub mod backup;
pub mod export;
pub mod import;
