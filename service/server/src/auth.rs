//! Authentication and authorization: tokens, their rights, and the layer that checks them.
//!
//! # Guarantees
//! A call with a token has no effect unless the token is valid and has the required right in every keyspace that the
//! call names. If tokens are required, a client without one learns nothing. Every invalid token gets the same error,
//! and the error for a missing right repeats only what was requested. A rejected call costs one hash and a lookup in
//! memory. It never reaches the metadata store.
//!
//! # Protocol
//! A client sends `authorization: Bearer fulcrum_<id>_<secret>` with every call and stream ([`fulcrum_api::secret`]). The service's
//! [`Guard`] finds the record by id and compares the hash of the secret. The secret consists of 256 random bits, so it
//! cannot be guessed and a fast hash is sufficient. A slow password hash would allow unauthenticated clients to exhaust
//! the CPU.
//!
//! The [`AuthenticationCheck`] in front of each service authenticates every call once and stores the [`Caller`] in the
//! request. The service then checks the caller's rights in each keyspace of the request ([`needs`]), and
//! `authorize` decides. [`Verb`] lists the operator actions and the rights that they need.
//!
//! Token records arrive through the same watch as the cluster map, and stay valid while the metadata store is
//! unavailable. If a record changes or expires, the check ends the token's streams in both directions.
//!
//! Services authenticate each other with the internal secret of the cluster. Internal services do not accept
//! clients' tokens.
//!
//! # Limitations
//! Users, groups, roles, rights on parts of a keyspace, and limits per token are not supported. This module does not
//! check whether the connection is encrypted. Without TLS, tokens travel in plain text.

mod authentication_check;
mod caller;
mod client_meter;
mod config;
mod files;
mod guard;
pub mod needs;
mod rejection_log;
mod verbs;

#[cfg(test)]
mod tests;

pub use authentication_check::AuthenticationCheck;
pub use caller::Caller;
pub use client_meter::ClientMeter;
pub use config::AuthConfig;
pub use guard::Guard;
pub use verbs::Verb;
