//! The CPU time that client-go needs to list all pods from Podium, in protobuf and in JSON.
//!
//! The client is kube-controller-manager with only the pod garbage collector, measured while it waits for its informers to sync.

use std::io::{BufRead as _, BufReader};
use std::process::Command;

use anyhow::bail;
use podium_local_cluster::process::Child;

use super::client::{JSON, PROTOBUF, Server};
use crate::Bench;
use crate::comparison::{Better, Rounds, Row};
use crate::kubernetes::write_kubeconfig;
use crate::statistics::processor_seconds;

pub(super) fn measure(bench: &Bench, server: &Server) -> anyhow::Result<Row> {
    let mut rounds = Rounds::default();
    for _ in 0..super::ROUNDS {
        for (media_type, rounds) in [PROTOBUF, JSON].into_iter().zip(&mut rounds) {
            rounds.push(sync_seconds(bench, server, media_type)? * 1e3);
        }
    }
    Ok(Row::beside(
        "client-go lists 5,000 Pods in protobuf",
        "client CPU ms",
        "JSON",
        &rounds,
        Better::Lower,
    ))
}

fn sync_seconds(bench: &Bench, server: &Server, media_type: &str) -> anyhow::Result<f64> {
    let (reader, writer) = std::io::pipe()?;
    let mut command = Command::new(bench.kubernetes.join("kube-controller-manager"));
    command.args([
        "--controllers=podgc",
        "--leader-elect=false",
        "--secure-port=0",
        "--feature-gates=WatchListClient=false",
    ]);
    command.args(["--kube-api-content-type", media_type, "--kubeconfig"]);
    command.arg(write_kubeconfig(server, &bench.folder)?).env_clear().stderr(writer);
    let (process, mut before, mut log) = (Child::spawn(command)?, None, String::new());
    for line in BufReader::new(reader).lines() {
        let line = line?;
        log += &format!("{line}\n");
        if line.contains("Waiting for caches to sync") {
            before = Some(processor_seconds(process.id())?);
        } else if let Some(before) = before.filter(|_| line.contains("Caches are synced")) {
            return Ok(processor_seconds(process.id())? - before);
        } else if line.contains("Failed to watch") {
            break;
        }
    }
    bail!("kube-controller-manager did not sync:\n{log}")
}
