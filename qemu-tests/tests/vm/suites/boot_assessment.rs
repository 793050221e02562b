//! Boot assessment suite: a machine tries a broken OS version and must roll back, be Ready within two minutes of the last attempt, keep its
//! data and report the cause.
//!
//! Versions are derived from the image under test ([`podium_image::derive`]) and written to the inactive slot offline, bypassing
//! validation. The limit is scaled for emulation ([`Cluster::scale_timeout`]). `make suite ONLY=boot-assessment` runs all cases; `vm::boot_slots` runs
//! three in CI.

mod cases;

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, ensure};
use podium_init::slots::BootCounter;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::links::{LinkEnd, LinkFault, Path, machine_name};
use podium_local_cluster::{Cluster, ClusterOptions};
use podium_qemu_tests::scenario::{BOOT_LIMIT, WAIT_TIMEOUT, blank, image};
use podium_qemu_tests::state_partition::fill;
use podium_qemu_tests::versions::{BaseImage, MACHINES};
use serde_json::{Value, json};

use cases::{Case, ExtraFault};

use crate::suites::parameters;

/// Time allowed from the end of the last boot attempt to Ready.
const LIMIT: Duration = Duration::from_secs(120);
/// Time allowed per boot attempt: the assessment deadline plus the reboots.
const TRY: Duration = Duration::from_secs(120 + 60);
/// How long PID 1 keeps the watchdog fed for a driver that does not finish loading.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of concurrent cases. Machines mostly wait for their deadline.
const CONCURRENCY: usize = 4;
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WRITTEN: &str = "before-the-upgrade";

/// The result of one rollback.
struct Outcome {
    /// The failure reason that the machine reports.
    why: String,
    /// Time from the end of the last boot attempt to Ready.
    back: Duration,
}

#[test]
fn broken_versions_are_rolled_back() -> anyhow::Result<()> {
    let original = BaseImage::read(&OsImage::open(&image()?)?)?;
    let all = cases::all(&original)?;
    let first: usize = parameters::first_case()?;
    let cases = parameters::cases(all.len())?;
    let numbers = Mutex::new((first..first + cases).map(|number| number % all.len()));
    let next = || numbers.lock().ok()?.next();
    let failed = AtomicUsize::new(0);
    println!("| the version | tries | why it does not run | Ready after |\n|---|---|---|---|");
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(|| {
                for number in std::iter::from_fn(next) {
                    if let Err(error) = try_case(number, &all[number], &original) {
                        failed.fetch_add(1, Ordering::Relaxed);
                        println!("{}: {error:#}", all[number].name());
                        println!("{}", parameters::repeat_hint("boot-assessment", number));
                    }
                }
            });
        }
    });
    let failed = failed.into_inner();
    ensure!(failed == 0, "{failed} of {cases} machines did not come back as they should");
    Ok(())
}

fn try_case(number: usize, case: &Case, original: &BaseImage) -> anyhow::Result<()> {
    let mut cluster = Cluster::prepare(&options(case, &format!("faults-{number}"))?)?;
    let Outcome { why, back } =
        falls_back(case, original, &mut cluster).with_context(|| cluster.consoles())?;
    println!("| {} | {} | {why} | {} s |", case.name(), case.tries, back.as_secs());
    Ok(())
}

/// Options for one machine, plus a leader if the case partitions the machine from it.
fn options(case: &Case, name: &str) -> anyhow::Result<ClusterOptions> {
    let mut options = ClusterOptions {
        firmware: Firmware::Uefi,
        registry: false,
        panic_store: true,
        // A single machine waits for no peers, so it uses the default timings.
        edit_config: |config| config.timings = None,
        ..blank(name)?
    };
    if case.around == ExtraFault::CableIsCut {
        (options.machines, options.expect) = (2, Some(1));
        options.edit_config = |config| config.cluster.voters = Some(1);
        // Prevent the second machine from bootstrapping its own cluster.
        options.edit_machine_config = |machine, config| {
            if machine > 0 {
                config.cluster.expect = Some(0);
            }
        };
    }
    Ok(options)
}

/// Makes the cluster's last machine try the version, and checks the rollback.
fn falls_back(case: &Case, original: &BaseImage, cluster: &mut Cluster) -> anyhow::Result<Outcome> {
    let (good, bad) = (original.version, original.next());
    let mut image = case.image(original)?;
    cluster.power_on()?;
    cluster.wait_ready(2 * BOOT_LIMIT, |_| {})?;
    let written = json!({"metadata": {"name": WRITTEN}, "data": {"a": "b"}});
    cluster.api()?.session()?.request("POST", CONFIG_MAPS, &written)?.json()?;

    let machine = cluster.machine_count() - 1;
    let to_voter =
        Path { from: LinkEnd::Machine(machine), to: Some(LinkEnd::Machine(0)), one_way: false };
    ensure!(cluster.machine(machine).shut_down(WAIT_TIMEOUT)?, "the power button does nothing");
    match case.around {
        ExtraFault::Nothing => {}
        ExtraFault::FileIsCutOff => image.truncate(image.len() / 2),
        ExtraFault::StateIsFull => fill(&cluster.machine(machine).disk())?,
        ExtraFault::CableIsCut => cluster.change_links(&LinkFault::Cut(to_voter))?,
    }
    let vm = cluster.machine(machine);
    vm.put(bad, &image, BootCounter { left: case.tries, done: 0 })?;
    vm.bless(good)?;
    let switched_on = SystemTime::now();
    vm.power_on()?;

    let limit =
        TRY * cluster.accelerator().0.timings_factor() * u32::from(case.tries) + DRIVER_TIMEOUT;
    let old_runs = format!("{good} is blessed; {bad} does not run: ");
    wait_for(cluster, machine, &old_runs, &format!("version {bad} is blessed"), limit)?;
    if case.around == ExtraFault::CableIsCut {
        cluster.change_links(&LinkFault::Heal(Some(to_voter)))?;
    }
    let last_try = cluster.machine(machine).resets()?.last().copied().unwrap_or(switched_on);
    let report = cluster.wait_served(machine, WAIT_TIMEOUT)?;
    let outcome = Outcome { why: reason(&report), back: last_try.elapsed()? };

    let log = cluster.api()?.get(&format!("{MACHINES}/{}/log?boot=-1", machine_name(machine)))?;
    let log = String::from_utf8_lossy(&log.body).into_owned();
    let end = log.lines().find(|line| line.starts_with("-- how it ended: "));
    ensure!(outcome.why.contains(case.why), "{:?} is not why: {}", case.why, outcome.why);
    ensure!(end.is_some(), "the previous boot's log has no shutdown reason:\n{log}");
    let limit = cluster.scale_timeout(LIMIT);
    ensure!(outcome.back <= limit, "the rollback took {:?}, more than {limit:?}", outcome.back);
    let kept = cluster.api()?.get(&format!("{CONFIG_MAPS}/{WRITTEN}"))?.json()?;
    ensure!(kept["data"] == written["data"], "the stored object has changed: {kept}");
    Ok(outcome)
}

/// Waits for the expected console text, and fails on the forbidden text.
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

/// Returns why the other version failed. If it recorded nothing, uses the way the previous boot ended.
fn reason(report: &Value) -> String {
    let words = |at| report.pointer(at).and_then(Value::as_str).unwrap_or_default();
    let (failed, ended) = (words("/slots/other/failed"), words("/ended"));
    if failed.contains(ended) { failed.to_owned() } else { format!("{failed}; {ended}") }
}
