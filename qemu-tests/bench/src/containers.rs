//! Container start benchmark: the shim compared with crun on the host, measured by `start_times`.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use super::Bench;
use super::comparison::{Better, Row};

const OPERATIONS: [&str; 3] = ["container", "new pod", "exec"];

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let mut command = Command::new(bench.programs.join("start_times"));
    command.arg(bench.programs.join("shim")).arg("50").stderr(Stdio::inherit());
    let output = command.output().context("running start_times")?;
    ensure!(output.status.success(), "start_times has failed");
    let times: BTreeMap<String, Vec<f64>> = serde_json::from_slice(&output.stdout)?;
    let row = |what: &str| {
        let of = |runtime: &str| {
            times.get(&format!("{runtime} {what}")).cloned().context("a measurement is missing")
        };
        Ok(Row::beside(
            format!("run a command: {what}"),
            "ms",
            "crun",
            &[of("shim")?, of("crun")?],
            Better::Lower,
        ))
    };
    OPERATIONS.into_iter().map(row).collect()
}
