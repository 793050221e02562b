//! Container start benchmark: the shim compared with crun on the host, measured by the shim's `start_times` example.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use super::Bench;
use super::statistics::{Table, spread};

const OPERATIONS: [&str; 3] = ["container", "new pod", "exec"];

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let mut command = Command::new(bench.programs.join("examples/start_times"));
    command.arg(bench.programs.join("shim")).arg("50").stderr(Stdio::inherit());
    let output = command.output().context("running start_times")?;
    ensure!(output.status.success(), "start_times has failed");
    let times: BTreeMap<String, Vec<f64>> = serde_json::from_slice(&output.stdout)?;
    let mut table = Table::new(
        "Start, run and remove `true`: ms, min / **median** / max of 50",
        &["operation", "Podium's shim", "crun, without overlayfs, seccomp and logging"],
    );
    for what in OPERATIONS {
        let of =
            |who: &str| times.get(&format!("{who} {what}")).context("a measurement is missing");
        let (shim, crun) = (of("shim")?, of("crun")?);
        table.row(&[what.to_owned(), spread(shim, 1), spread(crun, 1)]);
    }
    Ok(table.finish())
}
