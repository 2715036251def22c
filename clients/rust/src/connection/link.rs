//! The connection to one server, with the streams that its calls share.
//!
//! Clients in one process share a link if they run on the same runtime and reach the server with the same settings.
//! Calls of different clients can then be batched into one message, which saves most of the per-call work in client and
//! server.

use crate::connection::calls::{CallStream, KeyCalls, Order, TransactionCalls};
use crate::connection::transport::Transport;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock, Weak};
use tokio::runtime::{Handle, Id};

/// Maximum number of streams for calls on keys. Calls to an unavailable group can fill a stream, and the calls to other
/// groups then need the next one.
const KEY_STREAMS: usize = 4;

/// The links in use.
static LINKS: Mutex<Vec<Weak<Link>>> = Mutex::new(Vec::new());

#[derive(Debug)]
pub(crate) struct Link {
    /// Only clients of this runtime share the link, because its background tasks stop whenever their runtime does. A
    /// link that was created outside a runtime belongs to the first one that uses it.
    runtime: OnceLock<Id>,
    pub(crate) transport: Transport,
    keys: [CallStream<KeyCalls>; KEY_STREAMS],
    pub(crate) transactions: CallStream<TransactionCalls>,
}

impl Link {
    /// Returns a link with the settings of `transport`. Reuses an existing one if possible.
    pub(crate) fn shared(transport: Transport) -> Arc<Self> {
        let runtime = Handle::try_current().ok().map(|runtime| runtime.id());
        let mut links = LINKS.lock();
        links.retain(|link| link.strong_count() > 0);

        for link in links.iter().filter_map(Weak::upgrade) {
            if runtime.is_some() && link.runtime.get() == runtime.as_ref() && link.transport.has_settings_of(&transport)
            {
                return link;
            }
        }

        let keys = std::array::from_fn(|_| CallStream::new(transport.clone(), Order::Any));
        let transactions = CallStream::new(transport.clone(), Order::Any);
        let runtime = runtime.map_or_else(OnceLock::new, OnceLock::from);
        let link = Arc::new(Self { runtime, transport, keys, transactions });
        links.push(Arc::downgrade(&link));
        link
    }

    /// Returns the first stream with room for a call on a key, or else the last stream.
    pub(crate) fn key_stream(&self) -> &CallStream<KeyCalls> {
        let [earlier @ .., last] = &self.keys;
        earlier.iter().find(|stream| stream.has_room()).unwrap_or(last)
    }

    /// Whether the caller runs on the runtime of the link.
    pub(crate) fn is_on_current_runtime(&self) -> bool {
        let current = Handle::current().id();
        *self.runtime.get_or_init(|| current) == current
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::config::Config;
    use crate::connection::token::Token;

    fn link(config: Config, address: &str) -> Arc<Link> {
        Link::shared(config.transport(address).unwrap())
    }

    #[tokio::test]
    async fn only_equal_settings_on_one_runtime_share_a_link() {
        let token = |digit: &str| Token::new(&format!("fulcrum_00000000000000ff_{}", digit.repeat(64)));
        let with_token = move |digit| Config::new("").token(token(digit).unwrap());
        let first = link(with_token("1"), "127.0.0.1:1");
        assert!(Arc::ptr_eq(&first, &link(with_token("1"), "127.0.0.1:1")));
        assert!(!Arc::ptr_eq(&first, &link(with_token("1"), "127.0.0.1:2")));
        assert!(!Arc::ptr_eq(&first, &link(with_token("2"), "127.0.0.1:1")));
        assert!(!Arc::ptr_eq(&first, &link(Config::new(""), "127.0.0.1:1")));
        let elsewhere = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(async { link(with_token("1"), "127.0.0.1:1") })
        });
        assert!(!Arc::ptr_eq(&first, &elsewhere.join().unwrap()));
    }
}
