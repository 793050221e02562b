//! The application of a life: a writer on two volumes, and a Deployment that gets requests.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::ensure;
use podium_qemu_tests::scenario::Rig;
use podium_qemu_tests::tools::Tool;

pub(super) const CLAIM: &str = "data-db-0";
/// Both claims, as arguments.
pub(super) const CLAIMS: &str = "data-db-0 wal-db-0";
pub(super) const MANIFEST: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: busybox, command: [sleep, '1000000'], volumeMounts: [{name: data, mountPath: /data}, {name: wal, mountPath: /wal}]}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
  - metadata: {name: wal}
    spec: {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: main, image: busybox, command: [sh, -c, 'echo hello >/tmp/index.html; trap exit TERM; httpd -f -p 8080 -h /tmp & wait']}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
";
/// Enough to meet each of two endpoints in all but one of 128 checks.
const REQUESTS: &str = "for request in 1 2 3 4 5 6 7 8; do timeout 20 wget -qO- http://web/; done";
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// What each volume must hold.
#[derive(Default)]
pub(super) struct Data {
    /// The writes that the pod has synced and acknowledged, apart from those that a confirmation has given up.
    pub(super) acknowledged: BTreeSet<u64>,
    /// Those from before the last backup began.
    pub(super) backed_up: BTreeSet<u64>,
    /// No write with a higher number began before that backup had ended.
    pub(super) last_in_backup: u64,
    /// The writes that a restore of that backup has undone.
    pub(super) undone: BTreeSet<u64>,
}

impl Data {
    pub(super) fn check(&self, file: &str) -> anyhow::Result<()> {
        let stored: BTreeSet<u64> =
            file.lines().filter_map(|line| line.trim_matches('\0').parse().ok()).collect();
        let lost: Vec<&u64> = self.acknowledged.difference(&stored).collect();
        ensure!(lost.is_empty(), "acknowledged writes are gone: {lost:?}");
        let kept: Vec<&u64> = self.undone.intersection(&stored).collect();
        ensure!(kept.is_empty(), "a restore has kept writes from after its backup: {kept:?}");
        Ok(())
    }
}

/// Writes 2 MB of objects, so that a new member needs more than one batch of the log.
pub(super) fn write_history(rig: &Rig) -> anyhow::Result<()> {
    let build = |number| {
        let text = "history ".repeat(12_500);
        format!(
            "---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: history-{number}}}, data: {{text: {text}}}}}\n"
        )
    };
    rig.apply(&(0..20).map(build).collect::<String>()).map(drop)
}

/// Checks that the volume takes a write, and that the Service answers every request.
pub(super) fn check(rig: &Rig) -> anyhow::Result<()> {
    let script = format!("set -e; touch /data/probe; sync /data; {REQUESTS}");
    let output = exec(&rig.kubectl, &script)?;
    ensure!(output.matches("hello").count() == 8, "{output}");
    Ok(())
}

pub(super) fn exec(kubectl: &Tool, script: &str) -> anyhow::Result<String> {
    kubectl.run(&["exec", "--request-timeout=30s", "db-0", "--", "sh", "-c", script])
}

/// Appends numbers to a file on the volume, for as long as the life lasts.
pub(super) struct Writer {
    /// The writes since the last call of [`Self::acknowledge_into`].
    acknowledged: Arc<Mutex<Vec<u64>>>,
    /// The number of the last write that has begun.
    begun: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    pub(super) fn start(rig: &Rig) -> anyhow::Result<Self> {
        let layout = rig.cluster.layout();
        let kubectl = Tool::kubectl(&layout.cache(), 37, &layout.kubeconfig())?;
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let is_stopped = Arc::new(AtomicBool::new(false));
        let (written, stop) = (Arc::clone(&acknowledged), Arc::clone(&is_stopped));
        let begun = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&begun);
        let thread = std::thread::spawn(move || {
            for number in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                counter.store(number, Ordering::SeqCst);
                let script = format!(
                    "set -e; for volume in /wal /data; do echo {number} >>$volume/log; sync $volume/log $volume; done; echo synced"
                );
                if exec(&kubectl, &script).is_ok_and(|output| output.contains("synced")) {
                    lock(&written).push(number);
                }
                std::thread::park_timeout(WRITE_INTERVAL);
            }
        });
        Ok(Self { acknowledged, begun, is_stopped, thread: Some(thread) })
    }

    pub(super) fn acknowledge_into(&self, data: &mut Data) {
        data.acknowledged.extend(lock(&self.acknowledged).drain(..));
    }

    pub(super) fn read_last_begun(&self) -> u64 {
        self.begun.load(Ordering::SeqCst)
    }

    pub(super) fn forget(&self) {
        lock(&self.acknowledged).clear();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            drop(thread.join());
        }
    }
}

fn lock(numbers: &Mutex<Vec<u64>>) -> MutexGuard<'_, Vec<u64>> {
    numbers.lock().unwrap_or_else(PoisonError::into_inner)
}
