//! Container start benchmark: the shim compared with crun on the host, measured by `start_times`.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use super::Bench;
use super::comparison::{Goal, Row};

/// Each operation, and its goal as a multiple of crun's time.
const OPERATIONS: [(&str, f64); 3] = [("container", 1.0), ("new pod", 1.3), ("exec", 1.0)];

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let mut command = Command::new(bench.programs.join("start_times"));
    command.arg(bench.programs.join("shim")).arg("50").stderr(Stdio::inherit());
    let output = command.output().context("running start_times")?;
    ensure!(output.status.success(), "start_times has failed");
    let times: BTreeMap<String, Vec<f64>> = serde_json::from_slice(&output.stdout)?;
    let row = |(what, goal): (&str, f64)| {
        let of = |runtime: &str| {
            times.get(&format!("{runtime} {what}")).cloned().context("a measurement is missing")
        };
        Ok(Row::beside(
            format!("run a command: {what}"),
            "ms",
            "crun",
            &[of("shim")?, of("crun")?],
            Goal::AtMost(goal),
        ))
    };
    OPERATIONS.into_iter().map(row).collect()
}
