//! Remembers the peers that use plain text during a transition, and the certificates of clients.
//!
//! The status names them, because the end of the transition or of a certificate will lock them out.

use crate::log_rate_limiter::LogRateLimiters;
use fulcrum_api::wire::v1::status_response::{ClientCertificate, TlsPeers};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a peer stays listed after its last connection has closed.
const LISTED_FOR: Duration = Duration::from_secs(60);
/// Above this number of peers, one is forgotten as soon as it disconnects. The connection limits bound the others.
const PEERS_MAX: usize = 4096;
const ADDRESSES_REPORTED: usize = 8;
const CERTIFICATES_REPORTED: usize = 4;
const SUBJECT_CHARS_MAX: usize = 64;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Peer {
    PlainText(IpAddr),
    Client { expires_seconds: u64, subject: String, address: IpAddr },
}

struct Presence {
    connections: usize,
    last_seen: Instant,
}

type PeerTable = Arc<Mutex<BTreeMap<Peer, Presence>>>;

/// The peers of all ports of one process.
#[derive(Default)]
pub(super) struct Peers {
    table: PeerTable,
    log_limiters: LogRateLimiters,
}

/// Keeps a peer listed until its connection closes.
pub(crate) struct ListedPeer {
    table: PeerTable,
    peer: Peer,
}

impl Peers {
    /// Lists a connection without TLS. The log also has the peers that connect too rarely for the status.
    pub(super) fn add_plain_text(&self, peer: SocketAddr) -> ListedPeer {
        let peer_address = peer.ip().to_canonical();
        let is_new = !self.table.lock().contains_key(&Peer::PlainText(peer_address));
        if is_new && self.log_limiters.admits("plain_text").is_some() {
            tracing::info!(%peer, "accepted plain text; give this peer a certificate before tls.transition ends");
        }
        self.add(Peer::PlainText(peer_address))
    }

    /// Lists a connection of a client with this verified certificate, in DER format.
    pub(super) fn add_client(&self, peer: SocketAddr, certificate: &[u8]) -> Option<ListedPeer> {
        let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
        Some(self.add(Peer::Client {
            expires_seconds: certificate.validity().not_after.timestamp().try_into().ok()?,
            subject: certificate.subject().to_string().chars().take(SUBJECT_CHARS_MAX).collect(),
            address: peer.ip().to_canonical(),
        }))
    }

    fn add(&self, peer: Peer) -> ListedPeer {
        let absent = Presence { connections: 0, last_seen: Instant::now() };
        self.table.lock().entry(peer.clone()).or_insert(absent).connections += 1;
        ListedPeer { table: self.table.clone(), peer }
    }

    /// Returns the first peers with plain text, and the first certificates that expire by this Unix time.
    pub(super) fn report(&self, by_seconds: u64) -> TlsPeers {
        let mut report = TlsPeers::default();
        let TlsPeers { plain_text_addresses: addresses, expiring_certificates: certificates } = &mut report;
        let mut table = self.table.lock();
        table.retain(|_, presence| presence.connections > 0 || presence.last_seen.elapsed() < LISTED_FOR);
        for peer in table.keys() {
            match peer {
                Peer::PlainText(address) if addresses.len() < ADDRESSES_REPORTED => addresses.push(address.to_string()),
                Peer::PlainText(_) => {}
                &Peer::Client { expires_seconds, ref subject, address } => {
                    if expires_seconds > by_seconds || certificates.len() == CERTIFICATES_REPORTED {
                        break;
                    }
                    let subject = subject.clone();
                    certificates.push(ClientCertificate { expires_seconds, subject, address: address.to_string() });
                }
            }
        }
        report
    }
}

impl Drop for ListedPeer {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        let is_full = table.len() > PEERS_MAX;
        let Some(presence) = table.get_mut(&self.peer) else { return };
        presence.connections -= 1;
        presence.last_seen = Instant::now();
        if is_full && presence.connections == 0 {
            table.remove(&self.peer);
        }
    }
}

/// Combines the reports of several processes, within the limits of one report.
pub fn merge_peers<'a>(reports: impl Iterator<Item = &'a TlsPeers>) -> TlsPeers {
    let mut addresses = BTreeSet::new();
    let mut certificates = BTreeMap::new();
    for report in reports {
        addresses.extend(&report.plain_text_addresses);
        for certificate in &report.expiring_certificates {
            certificates.insert((certificate.expires_seconds, &certificate.subject, &certificate.address), certificate);
        }
    }
    TlsPeers {
        plain_text_addresses: addresses.into_iter().take(ADDRESSES_REPORTED).cloned().collect(),
        expiring_certificates: certificates.into_values().take(CERTIFICATES_REPORTED).cloned().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u32) -> SocketAddr {
        (number.to_be_bytes(), 1).into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_is_listed_until_a_minute_after_its_last_connection() {
        let peers = Peers::default();
        let _open = peers.add_plain_text(address(1));
        drop([1, 2].map(|number| peers.add_plain_text(address(number))));
        for (seconds, listed) in [(59, &["0.0.0.1", "0.0.0.2"][..]), (1, &["0.0.0.1"])] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(peers.report(0).plain_text_addresses, listed);
        }
    }

    #[test]
    fn the_table_and_the_reports_are_bounded_and_keep_the_earliest_certificates() {
        let peers = Peers::default();
        for expires_seconds in (1..10).rev() {
            peers.add(Peer::Client { expires_seconds, subject: "CN=shop".into(), address: address(1).ip() });
        }
        for number in 0..5_000 {
            peers.add_plain_text(address(number));
        }
        assert_eq!(peers.table.lock().len(), PEERS_MAX);

        let reports = [peers.report(2), peers.report(100)];
        let merged = merge_peers(reports.iter());
        assert_eq!(reports[0].expiring_certificates.len(), 2);
        assert_eq!(merged, reports[1]);
        assert_eq!(merged.plain_text_addresses.len(), ADDRESSES_REPORTED);
        assert_eq!(Vec::from_iter(merged.expiring_certificates.iter().map(|one| one.expires_seconds)), [1, 2, 3, 4]);
    }
}
