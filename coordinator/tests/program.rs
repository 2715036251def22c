//! Runs the program.

#![cfg(feature = "etcd")]

#[test]
fn a_public_address_without_tls_stops_the_program_with_exit_code_2() {
    let mut coordinator = std::process::Command::new(env!("CARGO_BIN_EXE_fulcrum-coordinator"));
    let output = coordinator.args(["--listen", "0.0.0.0:7450"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("coordinator.listen"), "{output:?}");
}
