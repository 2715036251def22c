//! The simulator's faults must have their documented effects. Otherwise, the other tests would prove nothing.

use crate::site::ms;
use fulcrum_api::platform::Socket;
use fulcrum_api::sockets::{self, ReservedPort};
use fulcrum_api::task;
use fulcrum_sim_hosts::{Host, Link, LinkState, elapsed, set_endpoints};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

async fn start_echo_server() -> (Host, SocketAddr) {
    let host = Host::named("server");
    let port = ReservedPort::any().unwrap();
    let address = port.address().unwrap();
    let listener = host.spawn(async { port.listen().unwrap() }).await.unwrap();
    host.spawn(async move {
        while let Ok(accepted) = listener.accept().await {
            let (mut from, mut to) = tokio::io::split((accepted.open)().unwrap());
            task::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
        }
    });
    (host, address)
}

async fn echo_time(socket: &mut Socket, bytes: usize) -> Duration {
    let began = elapsed();
    socket.write_all(&vec![1; bytes]).await.unwrap();
    socket.read_exact(&mut vec![0; bytes]).await.unwrap();
    elapsed() - began
}

#[fulcrum_sim_hosts::test]
async fn delay_bandwidth_and_a_share_of_a_cpu_take_their_time() {
    let (server, address) = start_echo_server().await;
    let mut socket = sockets::connect(address).await.unwrap();
    assert_eq!(echo_time(&mut socket, 1).await, ms(2));

    server.limit_cpu(10);
    sleep(ms(150) - elapsed()).await;
    assert_eq!(echo_time(&mut socket, 1).await, ms(51));

    server.limit_cpu(100);
    Host::current().set_link_to(server, Link { delay: ms(40), bytes_per_second: Some(100_000), ..Link::default() });
    assert_eq!(echo_time(&mut socket, 200_000).await, ms(2_041));
}

#[fulcrum_sim_hosts::test]
async fn a_cut_delays_data_and_a_firewall_resets_the_connection() {
    let (server, address) = start_echo_server().await;
    let mut socket = sockets::connect(address).await.unwrap();
    server.set_link_to(Host::current(), Link { state: LinkState::Cut, ..Link::default() });
    socket.write_u8(7).await.unwrap();
    assert!(timeout(ms(5_000), socket.read_u8()).await.is_err());
    assert!(timeout(ms(5_000), sockets::connect(address)).await.is_err());

    server.set_link_state(Host::current(), LinkState::Up);
    assert_eq!(timeout(ms(201), socket.read_u8()).await.unwrap().unwrap(), 7);
    server.set_link_state(Host::current(), LinkState::Rejecting);
    assert_eq!(socket.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[fulcrum_sim_hosts::test]
async fn a_frozen_host_accepts_data_until_its_buffer_is_full_and_fires_its_timers_afterwards() {
    let (server, address) = start_echo_server().await;
    let timer = server.spawn(async { sleep(ms(500)).await });
    sleep(ms(1)).await;
    server.limit_cpu(0);
    let mut socket = sockets::connect(address).await.unwrap();
    socket.write_all(&vec![1; 4 << 20]).await.unwrap();
    assert!(timeout(ms(1_000), socket.write_u8(1)).await.is_err());
    assert!(!timer.is_finished());

    server.limit_cpu(100);
    timeout(ms(2), timer).await.unwrap().unwrap();
    socket.write_u8(1).await.unwrap();
}

#[fulcrum_sim_hosts::test]
async fn a_connection_outlives_its_endpoint_of_a_service_but_not_a_crash() {
    let (server, address) = start_echo_server().await;
    let service = "127.0.0.1:1".parse().unwrap();
    set_endpoints(service, vec![address]);
    let mut socket = sockets::connect(service).await.unwrap();
    set_endpoints(service, Vec::new());
    assert!(sockets::connect(service).await.is_err());
    echo_time(&mut socket, 1).await;

    server.crash();
    assert_eq!(socket.read_u8().await.unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert_eq!(sockets::connect(address).await.err().unwrap().kind(), ErrorKind::ConnectionRefused);
}

#[fulcrum_sim_hosts::test]
#[should_panic(expected = "a task has panicked")]
async fn the_panic_of_a_detached_task_fails_the_test() {
    Host::named("server").spawn(async { panic!("a bug") });
    sleep(ms(10)).await;
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(clippy::disallowed_methods, reason = "libraries call these methods")]
fn libraries_see_the_simulated_clock_and_the_random_numbers_of_the_seed() {
    let observe = async || {
        let began = std::time::Instant::now();
        sleep(ms(50)).await;
        assert_eq!(began.elapsed(), elapsed());
        let numbers: std::collections::HashSet<u8> = (0..100).collect();
        (std::time::SystemTime::now(), Vec::from_iter(numbers))
    };
    assert_eq!(fulcrum_sim_hosts::run(1, observe), fulcrum_sim_hosts::run(1, observe));
    assert_ne!(fulcrum_sim_hosts::run(1, observe), fulcrum_sim_hosts::run(2, observe));
}

/// Other systems keep the clock of their C library, so each runtime starts from the real time there.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[fulcrum_sim_hosts::test]
async fn a_host_that_starts_later_has_the_same_clock() {
    use tokio::time::Instant;

    sleep(ms(5_000)).await;
    let before = Instant::now();
    let on_host = Host::named("server").spawn(async { Instant::now() }).await.unwrap();
    assert!((before..=Instant::now()).contains(&on_host), "{on_host:?} is not shortly after {before:?}");
}
