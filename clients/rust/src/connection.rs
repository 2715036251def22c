//! Layer 2: the connections to the routers. These modules make single attempts, and never repeat one.
//!
//! [`routers`] chooses the [`link`] to a router. A link has a [`transport`], and the streams that its [`calls`] share.

pub(crate) mod calls;
pub(crate) mod config;
pub(crate) mod link;
pub(crate) mod routers;
pub(crate) mod rpc;
pub(crate) mod token;
pub(crate) mod transport;
