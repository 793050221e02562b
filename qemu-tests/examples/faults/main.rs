//! Versions that must not stay, each tried by a machine that has served with the one before: the machine is back on that and Ready two
//! minutes after the last try, has what was written, and says why.
//!
//! They are made from the image under test ([`podium_image::derive`]), and put into the other slot behind all checks, while the machine
//! is off. The two minutes are those of a real machine ([`Cluster::patient`]). `make campaign ONLY=faults` tries one after the other;
//! `vm_slots` shows three of them at every change.

mod cases;

use std::fmt::Write as _;
use std::time::{Duration, Instant, SystemTime};

use anyhow::ensure;
use cases::{Around, CASES, Case};
use clap::Parser;
use podium_init::slots::Tries;
use podium_qemu_tests::boot::{Firmware, OsImage};
use podium_qemu_tests::links::{End, LinkFault, Path, machine_name};
use podium_qemu_tests::scenario::{BOOT_LIMIT, PATIENCE, blank, image};
use podium_qemu_tests::state::fill;
use podium_qemu_tests::versions::{MACHINES, Original};
use podium_qemu_tests::{Cluster, ClusterOptions};
use serde_json::{Value, json};

/// From the end of the last try.
const LIMIT: Duration = Duration::from_secs(120);
/// How long a version may take to be given up: the time that it has, and the way there and back.
const TRY: Duration = Duration::from_secs(120 + 60);
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WRITTEN: &str = "before-the-upgrade";

/// Tries versions that do not serve.
#[derive(Parser)]
struct Arguments {
    /// The first of them. They begin anew behind the last.
    #[arg(long, default_value_t = 0)]
    first: usize,
    /// How many.
    #[arg(long, default_value_t = CASES.len())]
    cases: usize,
}

/// What became of a machine.
struct Outcome {
    /// Why the version does not run, in the machine's words.
    why: String,
    /// From the end of the last try until it was Ready.
    back: Duration,
}

fn main() -> anyhow::Result<()> {
    let Arguments { first, cases } = Arguments::parse();
    let original = Original::read(&OsImage::open(&image()?)?)?;
    let (mut table, mut failed) = (String::new(), 0);
    for number in first..first + cases {
        let case = &CASES[number % CASES.len()];
        let started = Instant::now();
        println!("---- {}", case.name);
        let mut cluster = Cluster::prepare(&options(case)?)?;
        let outcome = falls_back(case, &original, &mut cluster);
        let slower = cluster.accelerator().0.patience();
        let told = match outcome {
            Ok(Outcome { why, back }) => {
                let back = back.as_secs_f64();
                format!("{} | {why} | {back:.0} s | {:.0} s", case.tries, back / f64::from(slower))
            }
            Err(error) => {
                failed += 1;
                println!("{error:#}\n{}", cluster.consoles());
                println!("to repeat it: --example faults -- --first {number} --cases 1");
                format!("{} | **{}** | |", case.tries, error.root_cause())
            }
        };
        println!("{told}, after {:.0} s in all", started.elapsed().as_secs_f64());
        writeln!(table, "| {} | {told} |", case.name)?;
    }
    println!("\n| the version | tries | why it does not run | back after | of a real machine |");
    println!("|---|---|---|---|---|\n{table}");
    ensure!(failed == 0, "{failed} of {cases} machines did not come back as they should");
    Ok(())
}

/// One machine; a second one that leads it, if it is to be cut off from that.
fn options(case: &Case) -> anyhow::Result<ClusterOptions> {
    let mut options = ClusterOptions {
        firmware: Firmware::Uefi,
        registry: false,
        panic_store: true,
        ..blank("faults")?
    };
    if case.around == Around::CableIsCut {
        (options.machines, options.expect) = (2, Some(1));
        options.adjust = |config| config.cluster.voters = Some(1);
        // Alone it would form a cluster of its own.
        options.adjust_one = |machine, config| {
            if machine > 0 {
                config.cluster.expect = Some(2);
            }
        };
    }
    Ok(options)
}

/// Has the last machine of the cluster try a version.
fn falls_back(case: &Case, original: &Original, cluster: &mut Cluster) -> anyhow::Result<Outcome> {
    let (good, bad) = (original.version, original.next());
    let mut image = original.derive((case.make)(original)?)?;
    cluster.power_on()?;
    cluster.wait_ready(2 * BOOT_LIMIT, |_| {})?;
    let written = json!({"metadata": {"name": WRITTEN}, "data": {"a": "b"}});
    cluster.api()?.session()?.request("POST", CONFIG_MAPS, &written)?.json()?;

    let machine = cluster.machine_count() - 1;
    let to_voter = Path { from: End::Machine(machine), to: Some(End::Machine(0)), one_way: false };
    ensure!(cluster.machine(machine).shut_down(PATIENCE)?, "the power button does nothing");
    match case.around {
        Around::Nothing => {}
        Around::FileIsCutOff => image.truncate(image.len() / 2),
        Around::StateIsFull => fill(&cluster.machine(machine).disk())?,
        Around::CableIsCut => cluster.change_links(&LinkFault::Cut(to_voter))?,
    }
    let vm = cluster.machine(machine);
    vm.put(bad, &image, Tries { left: case.tries, done: 0 })?;
    vm.bless(good)?;
    let switched_on = SystemTime::now();
    vm.power_on()?;

    let limit = TRY * cluster.accelerator().0.timings_factor() * u32::from(case.tries);
    let old_runs = format!("{good} is blessed; {bad} does not run: ");
    wait_for(cluster, machine, &old_runs, &format!("version {bad} is blessed"), limit)?;
    if case.around == Around::CableIsCut {
        cluster.change_links(&LinkFault::Heal(Some(to_voter)))?;
    }
    let last_try = cluster.machine(machine).resets()?.last().copied().unwrap_or(switched_on);
    let report = cluster.wait_served(machine, PATIENCE)?;
    let outcome = Outcome { why: reason(&report), back: last_try.elapsed()? };

    let log = cluster.api()?.get(&format!("{MACHINES}/{}/log?boot=-1", machine_name(machine)))?;
    let log = String::from_utf8_lossy(&log.body).into_owned();
    let end = log.lines().find(|line| line.starts_with("-- how it ended: "));
    ensure!(outcome.why.contains(case.why), "{:?} is not why: {}", case.why, outcome.why);
    ensure!(end.is_some(), "the boot before does not say how it ended:\n{log}");
    let limit = cluster.patient(LIMIT);
    ensure!(outcome.back <= limit, "it was back after {:?}, later than {limit:?}", outcome.back);
    let kept = cluster.api()?.get(&format!("{CONFIG_MAPS}/{WRITTEN}"))?.json()?;
    ensure!(kept["data"] == written["data"], "what was written is {kept}");
    Ok(outcome)
}

/// Waits until a machine's console shows a text, and not another one.
fn wait_for(
    cluster: &mut Cluster,
    machine: u16,
    wanted: &str,
    wrong: &str,
    limit: Duration,
) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let console = std::fs::read(cluster.machine(machine).console()).unwrap_or_default();
        let console = String::from_utf8_lossy(&console);
        if console.contains(wanted) {
            return Ok(());
        }
        ensure!(!console.contains(wrong), "{wrong}");
        ensure!(cluster.machine(machine).is_on(), "the machine has switched itself off");
        ensure!(started.elapsed() < limit, "after {limit:?} the console does not show {wanted:?}");
        std::thread::park_timeout(Duration::from_millis(500));
    }
}

/// Why the other version does not run. What never came to write anything down itself is told by how the boot before it ended.
fn reason(report: &Value) -> String {
    let words = ["/slots/other/failed", "/ended"].map(|at| report.pointer(at)?.as_str());
    words.into_iter().flatten().collect::<Vec<_>>().join("; ")
}
