//! Cluster bootstrap benchmark: time until three blank machines are Ready, compared with three minimal VMs.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context as _;
use podium_local_cluster::{Cluster, ClusterOptions};

use super::Bench;
use super::boot::{BaselineVm, follow};
use super::comparison::{Better, Row};
use super::single_node::LIMIT;

const ROUNDS: usize = 3;
/// The minimum supported memory size.
const MEMORY_MEBIBYTES: u32 = 256;

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let options = bench.options("bench-forming", 3)?;
    let options = ClusterOptions { memory_mebibytes: MEMORY_MEBIBYTES, ..options };
    let mut cluster = Cluster::prepare(&options)?;
    let (mut bare, mut all) = (Vec::new(), Vec::new());
    for round in 1..=ROUNDS {
        eprintln!("forming: round {round} of {ROUNDS}");
        bare.push(boot_bare(bench)?);
        for vm in cluster.machines() {
            vm.blank_disk()?;
        }
        let mut ready = form(&mut cluster).with_context(|| cluster.consoles())?;
        cluster.shut_down(LIMIT)?;
        ready.sort_by(f64::total_cmp);
        eprintln!("forming: Ready after {ready:.1?} s");
        all.extend(ready.last());
    }
    Ok(vec![Row::beside(
        "three machines Ready (emulated)",
        "s",
        "kernels at PID 1",
        &[all, bare],
        Better::Lower,
    )])
}

/// Seconds until each machine was Ready.
fn form(cluster: &mut Cluster) -> anyhow::Result<Vec<f64>> {
    let started = Instant::now();
    cluster.power_on()?;
    let consoles: Vec<_> =
        cluster.machines().iter().map(podium_local_cluster::vm::Vm::console).collect();
    std::thread::scope(|scope| {
        let watch = |console: &PathBuf| {
            let console = console.clone();
            scope.spawn(move || {
                follow(&console, |line| line.contains(" is ready: "))?;
                anyhow::Ok(started.elapsed().as_secs_f64())
            })
        };
        let watches: Vec<_> = consoles.iter().map(watch).collect();
        let done = watches.into_iter().map(std::thread::ScopedJoinHandle::join);
        done.map(|it| it.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

/// Returns the seconds until the last of three minimal VMs reaches PID 1.
fn boot_bare(bench: &Bench) -> anyhow::Result<f64> {
    let started = Instant::now();
    let names = ["bare-1", "bare-2", "bare-3"];
    let mut machines = names
        .iter()
        .map(|name| BaselineVm::start(bench, name, ""))
        .collect::<anyhow::Result<Vec<_>>>()?;
    for machine in &machines {
        machine.process_1()?;
    }
    let at = started.elapsed().as_secs_f64();
    machines.iter_mut().try_for_each(BaselineVm::wait_off)?;
    Ok(at)
}
