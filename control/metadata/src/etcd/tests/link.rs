//! A slow link to etcd. Several links to one etcd stand for several members.

use fulcrum_api::task;
use fulcrum_test_support::etcd::Etcd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A proxy that delays the responses of etcd.
pub(super) struct Link {
    pub(super) endpoint: String,
    delay_ms: AtomicU64,
    connections: AtomicU64,
}

impl Link {
    pub(super) async fn to(etcd: &Etcd) -> Arc<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let link = Arc::new(Self { endpoint, delay_ms: 0.into(), connections: 0.into() });
        task::spawn(link.clone().accept(listener, etcd.endpoint().replace("http://", "")));
        link
    }

    pub(super) fn set_delay_ms(&self, delay_ms: u64) {
        self.delay_ms.store(delay_ms, Ordering::Relaxed);
    }

    /// How many connections the link has accepted.
    pub(super) fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    async fn accept(self: Arc<Self>, listener: TcpListener, target: String) {
        while let Ok((client, _)) = listener.accept().await {
            self.connections.fetch_add(1, Ordering::Relaxed);
            let server = TcpStream::connect(&target).await.unwrap();
            task::spawn(self.clone().forward(client, server));
        }
    }

    async fn forward(self: Arc<Self>, mut client: TcpStream, mut server: TcpStream) {
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();
        let responses = async {
            let mut bytes = [0; 4096];
            // The delay precedes the read, so the parts of one response share it.
            while from_server.peek(&mut bytes).await? > 0 {
                tokio::time::sleep(Duration::from_millis(self.delay_ms.load(Ordering::Relaxed))).await;
                let length = from_server.read(&mut bytes).await?;
                to_client.write_all(&bytes[..length]).await?;
            }
            Ok(())
        };
        let _ = tokio::try_join!(tokio::io::copy(&mut from_client, &mut to_server), responses);
    }
}
