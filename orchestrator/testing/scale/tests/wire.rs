//! Smoke test of `podium-scale` with real processes, TLS, watch streams and heartbeats.

use std::process::Command;

#[test]
fn hollow_nodes_run_pods_and_receive_endpoints() {
    let folder = tempfile::tempdir().expect("a folder");
    let arguments = "--nodes 10 --members 3 --pods 20 --factor 5 --deadline 120 --stories pods,services,endpoint";
    let mut program = Command::new(env!("CARGO_BIN_EXE_podium-scale"));
    program.args(arguments.split(' ')).arg("--report").arg(folder.path());
    let output = program.output().expect("it starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tables = std::fs::read_to_string(folder.path().join("figures.md")).expect("tables");
    assert!(tables.contains("| an endpoint of 10 Services changes"), "{tables}");
}
