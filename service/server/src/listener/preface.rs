//! Closes a connection if its client does not send the HTTP/2 preface within 10 s.
//!
//! The server pings a client only after the preface. Without this timeout, a silent client would occupy one of the
//! port's connections forever.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Sleep;

/// Time limit for the complete preface. It starts when the connection is accepted or, with TLS, after the handshake.
pub(crate) const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of `PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n` (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;

/// Reads from a connection, and fails with `TimedOut` if the HTTP/2 preface is not complete in time.
pub struct PrefaceTimeout<C> {
    pub(crate) connection: C,
    /// The number of preface bytes still missing, and the timer. `None` once the preface is complete.
    awaited: Option<PendingPreface>,
}

struct PendingPreface {
    bytes: usize,
    timeout: Pin<Box<Sleep>>,
}

impl<C> PrefaceTimeout<C> {
    /// Starts the timeout. Must be called within a runtime.
    pub(crate) fn new(connection: C) -> Self {
        let awaited = PendingPreface { bytes: PREFACE_BYTES, timeout: Box::pin(tokio::time::sleep(PREFACE_TIMEOUT)) };
        Self { connection, awaited: Some(awaited) }
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for PrefaceTimeout<C> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        let read = Pin::new(&mut this.connection).poll_read(cx, buffer);
        let Some(awaited) = &mut this.awaited else {
            return read;
        };

        if read.is_pending() {
            let late =
                |()| Err(io::Error::new(io::ErrorKind::TimedOut, "the client sent no complete HTTP/2 preface in time"));
            return awaited.timeout.as_mut().poll(cx).map(late);
        }

        awaited.bytes = awaited.bytes.saturating_sub(buffer.filled().len() - before);
        if awaited.bytes == 0 {
            this.awaited = None;
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::task;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::Instant;

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_a_complete_preface_is_closed_after_10_s() {
        for sent in [&PREFACE[..0], &PREFACE[..8], &PREFACE[..23]] {
            let (mut client, server) = tokio::io::duplex(64);
            let mut server = PrefaceTimeout::new(server);
            let begun = Instant::now();
            client.write_all(sent).await.unwrap();
            let mut read = Vec::new();
            let error = server.read_to_end(&mut read).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
            assert_eq!((read.as_slice(), begun.elapsed().as_secs()), (sent, 10));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sending_the_preface_slowly_does_not_extend_the_timeout() {
        let (mut client, server) = tokio::io::duplex(64);
        let mut server = PrefaceTimeout::new(server);
        task::spawn(async move {
            for byte in PREFACE {
                client.write_u8(*byte).await.unwrap();
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
        });
        let begun = Instant::now();
        let mut read = Vec::new();
        server.read_to_end(&mut read).await.unwrap_err();
        assert_eq!((read.as_slice(), begun.elapsed().as_secs()), (&PREFACE[..4], 10));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_may_be_silent_after_the_preface() {
        let (mut client, server) = tokio::io::duplex(64);
        let mut server = PrefaceTimeout::new(server);
        client.write_all(PREFACE).await.unwrap();
        server.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
        let silence = tokio::time::timeout(10 * PREFACE_TIMEOUT, server.read_u8());
        silence.await.expect_err("the connection must stay open");
    }
}
