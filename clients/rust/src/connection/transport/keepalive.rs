//! Tells a silent server from a slow link.
//!
//! hyper sends a ping after 1 s without a response, and closes the connection if the ping stays unanswered for 1 s. On
//! a slow link, the ping or its answer waits behind data. hyper therefore gets a timer that postpones both steps while
//! bytes arrive, and while recently written bytes can still be on their way.
//!
//! A server can also stall again and again for a little less than 2 s. After a late answer, a ping thus gets less time.

use crate::timers::{LATE_PONG, PING_INTERVAL, RELAPSE_WITHIN};
use hyper::rt::{Sleep, Timer};
use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The server gets 1 s more for each multiple of this that the client has written. With the two intervals, uploads
/// survive from about 32 KiB/s.
const BYTES_PER_SECOND: f64 = 64.0 * 1024.0;
/// The most time that written bytes can add.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(10);
/// hyper sends a ping within this time after its timer has fired, unless the connection is idle.
const PING_DELAY_MAX: Duration = Duration::from_millis(50);

/// What has recently passed through a connection.
struct Activity {
    /// The last read, or the first write after it.
    silent_since: Instant,
    /// Time until the server's first bytes arrived.
    round_trip: Option<Duration>,
    /// Bytes written since the last read.
    written: usize,
    /// Bytes written between two earlier reads. A read does not prove that they have arrived.
    written_before: usize,
    /// When the timer has fired, and when its ping has left. A read clears both.
    fired_at: Option<Instant>,
    pinged_at: Option<Instant>,
    /// When a ping has last had a late answer.
    late_at: Option<Instant>,
}

impl Activity {
    fn record_read(&mut self) {
        let now = Instant::now();
        self.round_trip.get_or_insert(now - self.silent_since);
        self.silent_since = now;
        if self.written > 0 {
            self.written_before = std::mem::take(&mut self.written);
        }

        self.fired_at = None;
        if self.pinged_at.take().is_some_and(|at| now >= at + self.late_after()) {
            self.late_at = Some(now);
        }
    }

    fn record_write(&mut self, bytes: usize) {
        if self.written == 0 {
            self.silent_since = Instant::now();
        }
        self.written += bytes;
        if self.is_pinging() {
            self.pinged_at = self.fired_at;
        }
    }

    fn is_pinging(&self) -> bool {
        self.fired_at.is_some_and(|at| at.elapsed() < PING_DELAY_MAX)
    }

    fn late_after(&self) -> Duration {
        LATE_PONG + self.round_trip.unwrap_or_default()
    }

    /// Returns an earlier deadline for a ping that follows a late answer.
    fn shorten(&self, deadline: Instant) -> Instant {
        let is_suspected = self.is_pinging() && self.late_at.is_some_and(|at| at.elapsed() < RELAPSE_WITHIN);
        if is_suspected { deadline.min(Instant::now() + self.late_after()) } else { deadline }
    }

    /// Until this time, a slow link can explain the server's silence.
    fn excused_until(&self) -> Instant {
        let upload = Duration::from_secs_f64(self.written.max(self.written_before) as f64 / BYTES_PER_SECOND);
        self.silent_since + PING_INTERVAL + self.round_trip.unwrap_or_default() + upload.min(UPLOAD_TIME_MAX)
    }
}

/// The timer of one connection. hyper uses it only for keepalive.
pub(super) struct KeepaliveTimer(Arc<Mutex<Activity>>);

impl KeepaliveTimer {
    pub(super) fn new() -> Self {
        let activity = Activity {
            silent_since: Instant::now(),
            round_trip: None,
            written: 0,
            written_before: 0,
            fired_at: None,
            pinged_at: None,
            late_at: None,
        };
        Self(Arc::new(Mutex::new(activity)))
    }

    /// Wraps the stream of the connection.
    pub(super) fn observe<S>(&self, stream: S) -> ObservedStream<S> {
        ObservedStream { stream, activity: self.0.clone() }
    }
}

impl Timer for KeepaliveTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        let sleep = Box::pin(tokio::time::sleep_until(self.0.lock().shorten(deadline.into())));
        Box::pin(PostponedSleep { sleep, activity: self.0.clone() })
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }
}

struct PostponedSleep {
    sleep: Pin<Box<tokio::time::Sleep>>,
    activity: Arc<Mutex<Activity>>,
}

impl Sleep for PostponedSleep {}

impl Future for PostponedSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.sleep.as_mut().poll(context));
            let excused_until = self.activity.lock().excused_until();
            if excused_until <= Instant::now() {
                self.activity.lock().fired_at = Some(Instant::now());
                return Poll::Ready(());
            }
            self.sleep.as_mut().reset(excused_until);
        }
    }
}

/// A stream that reports its reads and writes to a [`KeepaliveTimer`].
pub(super) struct ObservedStream<S> {
    stream: S,
    activity: Arc<Mutex<Activity>>,
}

impl<S: AsyncRead + Unpin> AsyncRead for ObservedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.activity.lock().record_read();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ObservedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.activity.lock().record_write(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices))?;
        self.activity.lock().record_write(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test(start_paused = true)]
    async fn only_a_transfer_postpones_the_timeout_of_a_ping() {
        let timer = KeepaliveTimer::new();
        let (near, mut far) = duplex(1 << 20);
        let mut near = timer.observe(near);
        let seconds_until_timeout = async || {
            let started_at = Instant::now();
            timer.sleep(PING_INTERVAL).await;
            started_at.elapsed().as_secs()
        };
        assert_eq!(seconds_until_timeout().await, 1);

        near.write_all(&vec![0; 128 * 1024]).await.unwrap();
        assert_eq!(seconds_until_timeout().await, 3);

        let download = async {
            for _ in 0..40 {
                far.write_u8(0).await.unwrap();
                near.read_u8().await.unwrap();
                tokio::time::sleep(PING_INTERVAL / 2).await;
            }
        };
        assert!(tokio::join!(download, seconds_until_timeout()).1 > 20);
    }
}
