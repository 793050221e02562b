//! Memory usage of a machine's system processes, measured from a pod on that machine.

use std::collections::BTreeMap;

use podium_qemu_tests::tools::Tool;

use super::single_node::SETTLE;
use super::statistics::median;

const SAMPLES: usize = 5;

/// Memory that `node` has dirtied: heap, stacks and relocations. The rest is its binary in the initramfs.
pub(crate) const OWN: &str = "own";
/// Podium's system processes on every machine.
pub(crate) const PROCESSES: [&str; 3] = ["`init`", "`init net` and `init record`", "`node`"];
/// Row label for the per-pod shim.
pub(crate) const SHIM: &str = "`shim`, one pod";
/// Row label for tmpfs usage, which includes the binaries.
pub(crate) const FILES: &str = "of which the root file system and other tmpfs";

/// Pod with access to the machine's processes and memory statistics.
const PROBE: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: probe}
spec:
  nodeName: NODE
  hostPID: true
  hostNetwork: true
  terminationGracePeriodSeconds: 0
  containers:
  - {name: probe, image: busybox, command: [sleep, "100000"], securityContext: {privileged: true}}
"#;

/// Proportional set sizes (proc(5), smaps_rollup) by process name, then three lines of meminfo, in KiB.
const LOOK: &str = r#"
for p in /proc/[0-9]*; do
  pss=$(awk '/^Pss:/ {print $2}' $p/smaps_rollup 2>/dev/null)
  [ -n "$pss" ] && echo "$(cat $p/comm) ${p#/proc/} $pss"
  [ "$(cat $p/comm 2>/dev/null)" = node ] && awk '/^Pss_Anon:/ {print "own 0", $2}' $p/smaps_rollup
done
awk '/^(MemTotal|MemAvailable|Shmem):/ {sub(":", "", $1); print $1, 0, $2}' /proc/meminfo
"#;

/// Median memory usage by row label, in MiB.
pub(crate) struct Memory(BTreeMap<&'static str, f64>);

impl Memory {
    /// Returns the usage for a row label.
    pub(crate) fn of(&self, name: &str) -> f64 {
        self.0.get(name).copied().unwrap_or_default()
    }

    /// Returns the total of Podium's system processes.
    pub(crate) fn together(&self) -> f64 {
        PROCESSES.iter().map(|name| self.of(name)).sum()
    }

    /// Returns the machine's total memory usage.
    pub(crate) fn taken(&self) -> f64 {
        self.of("total") - self.of("available")
    }
}

/// Measures an idle node whose only pod is the probe.
pub(crate) fn measure(kubectl: &Tool, node: &str) -> anyhow::Result<Memory> {
    kubectl.feed(&["apply", "-f", "-"], &PROBE.replace("NODE", node))?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/probe", "--timeout=120s"])?;
    std::thread::sleep(SETTLE);
    let mut all: BTreeMap<&'static str, Vec<f64>> = BTreeMap::new();
    for _ in 0..SAMPLES {
        let text = kubectl.feed(&["exec", "-i", "probe", "--", "sh"], LOOK)?;
        for (name, value) in sample(&text) {
            all.entry(name).or_default().push(value);
        }
    }
    kubectl.run(&["delete", "pod/probe", "--timeout=60s"])?;
    Ok(Memory(all.into_iter().map(|(name, values)| (name, median(&values))).collect()))
}

fn sample(text: &str) -> BTreeMap<&'static str, f64> {
    let mut sample: BTreeMap<&'static str, f64> = BTreeMap::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let (name, process) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let kibibytes: f64 = words.next().and_then(|it| it.parse().ok()).unwrap_or_default();
        let name = match (name, process) {
            ("init", "1") => "`init`",
            ("init", _) => "`init net` and `init record`",
            ("node", _) => "`node`",
            ("shim", _) => SHIM,
            (OWN, _) => OWN,
            ("MemTotal", _) => "total",
            ("MemAvailable", _) => "available",
            ("Shmem", _) => FILES,
            _ => continue,
        };
        *sample.entry(name).or_default() += kibibytes / 1024.0;
    }
    sample
}
