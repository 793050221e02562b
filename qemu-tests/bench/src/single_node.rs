//! Single-node benchmarks: idle resource usage and pod start latency.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use podium_local_cluster::process::Child;
use podium_qemu_tests::tools::Tool;

use super::Bench;
use super::boot::{BaselineVm, follow};
use super::memory::{self, Memory};
use super::statistics::{Table, processor_seconds, quantile, spread};

pub(crate) const LIMIT: Duration = Duration::from_secs(120);
/// Time for node registration, the first leases and deferred kernel work to finish.
pub(crate) const SETTLE: Duration = Duration::from_secs(15);
const IDLE_WINDOWS: usize = 6;
const IDLE_WINDOW: Duration = Duration::from_secs(10);
const PODS: usize = 50;
/// Minor version of the kubectl that starts the pods.
const KUBECTL: u32 = 37;

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let bare = idle_bare(bench)?;
    bench.cluster.power_on()?;
    bench.cluster.wait_ready(LIMIT, |_| {})?;
    let kubeconfig = bench.cluster.write_kubeconfig()?;
    let kubectl = Tool::kubectl(&bench.cache, KUBECTL, &kubeconfig)?;
    std::thread::sleep(SETTLE);
    let process = bench.cluster.machine(0).process_id().context("the machine is off")?;
    let idle = idle_windows(process)?;
    let node = kubectl.run(&["get", "nodes", "-o", "jsonpath={.items[0].metadata.name}"])?;
    let memory = memory_table(&memory::measure(&kubectl, &node)?);
    let pods = pods(&kubectl)?;
    bench.cluster.shut_down(LIMIT)?;
    Ok(memory + &idle_table(&bare, &idle) + &pods)
}

fn idle_bare(bench: &Bench) -> anyhow::Result<Vec<f64>> {
    let bare = BaselineVm::start(bench, "bare", "bare.stay")?;
    follow(&bare.console, |line| line.contains("bare: stays"))?;
    std::thread::sleep(SETTLE);
    idle_windows(bare.process.id())
}

/// Returns the CPU usage per window, in percent of one host CPU.
fn idle_windows(process: u32) -> anyhow::Result<Vec<f64>> {
    let mut windows = Vec::new();
    for _ in 0..IDLE_WINDOWS {
        let (began, before) = (Instant::now(), processor_seconds(process)?);
        std::thread::sleep(IDLE_WINDOW);
        let used = processor_seconds(process)? - before;
        windows.push(used / began.elapsed().as_secs_f64() * 100.0);
    }
    Ok(windows)
}

fn idle_table(bare: &[f64], podium: &[f64]) -> String {
    let mut table = Table::new(
        "Idle CPU: QEMU's usage in percent of one host core, min / **median** / max of six 10 s samples",
        &["baseline (same kernel, sleeping PID 1)", "Podium, Ready, no pods"],
    );
    table.row(&[spread(bare, 2), spread(podium, 2)]);
    table.finish()
}

fn memory_table(used: &Memory) -> String {
    let mut table = Table::new(
        "Memory, idle with one pod: MiB, medians of five; processes by proportional set size",
        &["item", "MiB"],
    );
    let mut row = |name: &str, value: f64| {
        table.row(&[name.to_owned(), format!("{value:.1}")]);
    };
    for name in memory::PROCESSES {
        row(name, used.of(name));
    }
    row("sum of the above", used.together());
    row(memory::SHIM, used.of(memory::SHIM));
    row("MemTotal − MemAvailable", used.taken());
    row(memory::FILES, used.of(memory::FILES));
    table.finish()
}

/// Pod startup phases, as seen in watch output. Status updates in quick succession are coalesced and count toward the earlier phase.
const PHASES: [&str; 5] = [
    "kubectl starts and sends the request",
    "scheduling",
    "token, volumes, shim and network",
    "sidecar start",
    "container start",
];
const COLUMNS: &str = "custom-columns=A:.metadata.name,B:.spec.nodeName,C:.status.podIP,\
    D:.status.initContainerStatuses[0].state.running.startedAt,E:.status.containerStatuses[0].state.running.startedAt";

/// Measures pods one at a time, from `kubectl apply` to the Running watch event. Each is deleted before the next.
fn pods(kubectl: &Tool) -> anyhow::Result<String> {
    let (watch, events) = watch(kubectl)?;
    let mut starts = Vec::new();
    for number in 0..PODS {
        let name = format!("bench-{number}");
        let began = Instant::now();
        kubectl.feed(&["apply", "-f", "-"], &manifest(&name))?;
        starts.push(follow_start(&events, &name, began)?);
        kubectl.run(&["delete", "pod", &name, "--grace-period=0", "--timeout=60s"])?;
    }
    drop(watch);
    let mut table = Table::new(
        &format!(
            "Pod start latency with a token and a sidecar: seconds until Running, image present, one at a time, {PODS} pods"
        ),
        &["phase", "p50", "p99"],
    );
    let between = |from: usize, to: usize| {
        let values: Vec<f64> = starts.iter().map(|at| (at[to] - at[from]).as_secs_f64()).collect();
        [0.5, 0.99].map(|share| quantile(&values, share))
    };
    let mut row = |name: &str, [p50, p99]: [f64; 2]| {
        table.row(&[name.to_owned(), format!("{p50:.2}"), format!("{p99:.2}")]);
    };
    for (number, phase) in PHASES.into_iter().enumerate() {
        row(phase, between(number, number + 1));
    }
    row("**from the start of `kubectl apply`**", between(0, PHASES.len()));
    row("**from the pod's first watch event**", between(1, PHASES.len()));
    Ok(table.finish())
}

fn manifest(name: &str) -> String {
    let rest = "image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, \"100000\"]";
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  terminationGracePeriodSeconds: 0\n  \
         automountServiceAccountToken: true\n  initContainers: [{{name: side, restartPolicy: Always, {rest}}}]\n  \
         containers: [{{name: main, {rest}}}]\n"
    )
}

/// Arrival time and text of a pod watch event from kubectl.
type Event = (Instant, String);

fn watch(kubectl: &Tool) -> anyhow::Result<(Child, mpsc::Receiver<Event>)> {
    let mut command = kubectl.command(&["get", "pods", "--watch", "--no-headers", "-o", COLUMNS]);
    command.stdin(Stdio::null()).stderr(Stdio::null()).stdout(Stdio::piped());
    let mut child = Child::spawn(command)?;
    let output = child.take_stdout().context("kubectl has no output")?;
    let (send, receive) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if send.send((Instant::now(), line)).is_err() {
                return;
            }
        }
    });
    Ok((child, receive))
}

/// Returns a pod's start time and the end time of each phase.
fn follow_start(
    events: &mpsc::Receiver<Event>,
    name: &str,
    began: Instant,
) -> anyhow::Result<Vec<Instant>> {
    let mut times = vec![began];
    while times.len() <= PHASES.len() {
        let waited = || format!("{name}: {}", PHASES[times.len() - 1]);
        let (at, line) = events.recv_timeout(LIMIT).with_context(waited)?;
        if line.split_whitespace().next() == Some(name) {
            let over = line.split_whitespace().take_while(|word| *word != "<none>").count();
            times.resize(times.len().max(over + 1), at);
        }
    }
    Ok(times)
}
