//! End-to-end test harness. Scenarios share one cluster, because booting emulated machines is slow.
//!
//! A test boots a [`Rig`], or restores one from a snapshot, and runs a list of scenarios in order. Each scenario sees the state that the
//! previous one left.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_local_cluster::console::Console;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::{Cluster, ClusterOptions, Provider};

use crate::tools::Tool;

mod availability;
mod cli;
mod gateway_client;
mod machines;
mod pods;
mod power;
mod remedies;
mod replicated_volumes;
mod snapshot;
pub mod volumes;
mod voters;

pub use cli::{podium, refused};
pub use gateway_client::{GatewayClient, SHOP};
pub use pods::client_on;
pub use remedies::{Advice, Quote};
pub use replicated_volumes::ReplicaStatus;
pub use snapshot::snapshot_options;

/// How long a machine may take to become Ready on a busy host.
pub const BOOT_LIMIT: Duration = Duration::from_secs(300);

/// Additional boot time per machine, because machines share the host.
pub const BOOT_LIMIT_EACH: Duration = Duration::from_secs(60);

/// Timeout for any condition that a scenario waits for on a busy host.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// The timeout flag for kubectl commands that wait.
pub const POD_LIMIT: &str = "--timeout=300s";
/// A shell command that prints the PID of `node`. `pidof` would also list the helpers that run the same executable.
pub const FIND_NODE: &str = "grep -lsx node /proc/[0-9]*/comm | cut -d/ -f3 | grep .";

/// Several clusters and the simulator share the host's CPUs and disk in CI, so heartbeats need more slack than the default timings give.
const NATIVE_TIMINGS_FACTOR: u32 = 3;

/// A long-running busybox pod in which scenarios run commands.
pub const CLIENT: &str = "
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000']}
";

/// Script that fills the file system at `/fill` and prints its `df -P` line.
pub const FILL: &str = "
n=0
for size in 1073741824 67108864 1048576 65536 4096; do
  while fallocate -l $size /fill/$n 2>/dev/null; do n=$((n + 1)); done
  rm -f /fill/$n
done
df -P /fill | tail -n 1
";

/// A named test step.
pub type Scenario = (&'static str, fn(&mut Rig) -> anyhow::Result<()>);

/// A booted cluster and a stock kubectl that reaches it.
pub struct Rig {
    pub cluster: Cluster,
    /// kubectl with the administrator's kubeconfig.
    pub kubectl: Tool,
}

/// Returns the repository root.
pub fn project() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the directory of the image under test, from `PODIUM_IMAGE`.
pub fn image() -> anyhow::Result<PathBuf> {
    std::env::var_os("PODIUM_IMAGE")
        .map(PathBuf::from)
        .context("PODIUM_IMAGE must be set to the image directory (make test-full sets it)")
}

/// Returns options for a new cluster `name`, after deleting any earlier cluster of that name.
pub fn blank(name: &str) -> anyhow::Result<ClusterOptions> {
    let layout = Layout::new(&project().join(".podium"), name)?;
    let _ = std::fs::remove_dir_all(layout.cluster());
    Ok(default_options(layout, image()?))
}

/// Returns the options that the clusters of all tests start from.
#[must_use]
pub fn default_options(layout: Layout, image: PathBuf) -> ClusterOptions {
    ClusterOptions { lacks_cmpxchg16b: true, ..ClusterOptions::new(layout, image) }
}

/// Options of a new cluster of `machines` for a test in a module named `native`. `PODIUM_TEST_PROVIDER=qemu` runs it in QEMU instead.
///
/// Native machines share the host's kernel: a scenario that touches kernel-wide state or device nodes, even to check that access is
/// denied, must use QEMU.
///
/// # Errors
///
/// The name or the provider is invalid, or `PODIUM_IMAGE` is not set.
pub fn native_options(name: &str, machines: u16) -> anyhow::Result<ClusterOptions> {
    let options = ClusterOptions { machines, ..blank(name)? };
    match std::env::var("PODIUM_TEST_PROVIDER").unwrap_or_default().as_str() {
        "" | "native" => Ok(ClusterOptions {
            provider: Provider::Native,
            timings_factor: Some(NATIVE_TIMINGS_FACTOR),
            ..options
        }),
        "qemu" => Ok(options),
        other => bail!("PODIUM_TEST_PROVIDER must be native or qemu, not {other:?}"),
    }
}

/// Waits for a line with `text` on the first machine's console and returns it. Fails if the machine powers off.
pub fn wait_console(cluster: &mut Cluster, text: &str) -> anyhow::Result<String> {
    let started = Instant::now();
    let mut console = Console::open(&cluster.machine(0).console());
    loop {
        if let Some(line) = console.lines().into_iter().find(|line| line.contains(text)) {
            return Ok(line);
        }
        if !cluster.machine(0).is_on() || started.elapsed() > WAIT_TIMEOUT {
            bail!("the console does not show {text:?}\n{}", cluster.consoles());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Sends an HTTP GET request and returns the raw response, including headers.
pub fn http_get(server: SocketAddr, path: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

impl Rig {
    /// Boots a cluster and waits until it is Ready, for up to [`BOOT_LIMIT`] plus [`BOOT_LIMIT_EACH`] per machine.
    pub fn boot(options: &ClusterOptions) -> anyhow::Result<Self> {
        let mut rig = Self::prepare(options)?;
        let started = Instant::now();
        rig.cluster.power_on()?;
        rig.wait_ready()?;
        println!("blank disks to Ready: {:.1}s", started.elapsed().as_secs_f64());
        Ok(rig)
    }

    /// Creates a cluster without powering it on.
    pub fn prepare(options: &ClusterOptions) -> anyhow::Result<Self> {
        Self::of(Cluster::prepare(options)?)
    }

    /// Wraps a cluster. Its kubectl has no kubeconfig until [`Self::wait_ready`].
    pub fn of(cluster: Cluster) -> anyhow::Result<Self> {
        println!("seed {}", cluster.seed());
        let kubectl = Tool::kubectl(&cluster.layout().cache(), 37, &cluster.layout().kubeconfig())?;
        Ok(Self { cluster, kubectl })
    }

    /// Waits until all running machines are Ready, and writes the kubeconfig for [`Self::kubectl`].
    pub fn wait_ready(&mut self) -> anyhow::Result<()> {
        let machines = u32::try_from(self.cluster.on().len()).unwrap_or(u32::MAX);
        self.cluster.wait_ready(BOOT_LIMIT + BOOT_LIMIT_EACH * machines, |_| {})?;
        self.cluster.write_kubeconfig().map(|_| ())
    }

    /// Runs scenarios in order and prints their durations. Stops at the first failure, whose error includes the consoles.
    pub fn run(&mut self, scenarios: &[Scenario]) -> anyhow::Result<()> {
        for (name, scenario) in scenarios {
            let started = Instant::now();
            scenario(self).with_context(|| format!("{name}\n{}", self.cluster.consoles()))?;
            println!("{name}: {:.1}s", started.elapsed().as_secs_f64());
        }
        Ok(())
    }

    /// Runs independent scenarios and continues after failures. `PODIUM_SCENARIOS` selects them by comma-separated substrings of their
    /// names.
    pub fn run_chosen(&mut self, subjects: &[&[Scenario]]) -> anyhow::Result<()> {
        let wanted = std::env::var("PODIUM_SCENARIOS").unwrap_or_default();
        let is_chosen = |name: &str| wanted.split(',').any(|text| name.contains(text));
        let chosen: Vec<_> = subjects.concat().into_iter().filter(|it| is_chosen(it.0)).collect();
        anyhow::ensure!(!chosen.is_empty(), "no scenario is called {wanted:?}");
        let mut failed = Vec::new();
        for scenario in chosen {
            if let Err(error) = self.run(&[scenario]) {
                println!("FAILED {error:#}");
                failed.push(scenario.0);
            }
        }
        anyhow::ensure!(failed.is_empty(), "these do not hold: {failed:?}");
        Ok(())
    }

    /// Applies a manifest with kubectl. Its default timeout for the OpenAPI document is 32 s, which an emulated machine with an
    /// unoptimized build can exceed on a busy host.
    pub fn apply(&self, manifest: &str) -> anyhow::Result<String> {
        self.kubectl.feed(&["apply", "--request-timeout=5m", "-f", "-"], manifest)
    }

    /// Enables dual-stack networking by applying the IPv6 example.
    pub fn add_ipv6(&self) -> anyhow::Result<()> {
        self.apply(&std::fs::read_to_string(project().join("examples/ipv6.yaml"))?).map(drop)
    }

    /// Forwards a host port to a port of one machine, and returns the host address.
    pub fn forward_port(&self, machine: u16, port: u16) -> anyhow::Result<SocketAddr> {
        let inside = SocketAddrV4::new(self.cluster.address(machine), port);
        Ok(self.cluster.switch().forward(0, inside)?)
    }

    /// Runs a command in the [`CLIENT`] pod and returns its stdout.
    pub fn exec(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.kubectl.run(&[&["exec", "client", "--"], arguments].concat())
    }

    /// Polls `look` until it returns a value or [`WAIT_TIMEOUT`] expires. Errors are retried, because a machine may be restarting; the last one
    /// is reported on timeout.
    pub fn until<T>(
        &mut self,
        what: &str,
        mut look: impl FnMut(&mut Self) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        let started = Instant::now();
        let mut last = None;
        while started.elapsed() < WAIT_TIMEOUT {
            let looked = Instant::now();
            match look(self) {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => last = None,
                Err(error) => last = Some(error),
            }
            // Polling takes CPU time from the cluster, so expensive polls are less frequent.
            let pause = 2 * looked.elapsed();
            std::thread::sleep(pause.clamp(Duration::from_millis(200), Duration::from_secs(1)));
        }
        match last {
            Some(error) => Err(error.context(format!("waited {WAIT_TIMEOUT:?} for {what}"))),
            None => bail!("waited {WAIT_TIMEOUT:?} for {what}"),
        }
    }
}
