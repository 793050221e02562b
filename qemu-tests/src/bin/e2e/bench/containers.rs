//! Container start benchmark: the shim compared with crun on the host, measured by the shim's `start_times` example.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use super::Bench;
use super::statistics::{Table, judged, median, spread};

const GOALS_MS: [(&str, f64); 3] = [("container", 10.0), ("new pod", 15.0), ("exec", 4.0)];

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let mut command = Command::new(bench.programs.join("examples/start_times"));
    command.arg(bench.programs.join("shim")).arg("50").stderr(Stdio::inherit());
    let output = command.output().context("running start_times")?;
    ensure!(output.status.success(), "start_times has failed");
    let times: BTreeMap<String, Vec<f64>> = serde_json::from_slice(&output.stdout)?;
    let mut table = Table::new(
        "`true` on the host, until it has ended and is removed: ms, least / **median** / most of 50, in turns",
        &["in", "Podium's shim", "crun, without overlay, filter and log", "goal"],
    );
    for (what, goal) in GOALS_MS {
        let of =
            |who: &str| times.get(&format!("{who} {what}")).context("a measurement is missing");
        let (shim, crun) = (of("shim")?, of("crun")?);
        let goal = judged(median(shim), goal, "ms");
        table.row(&[what.to_owned(), spread(shim, 1), spread(crun, 1), goal]);
    }
    Ok(table.finish())
}
