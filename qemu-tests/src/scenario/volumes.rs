//! Test helpers for the built-in volume classes: manifests, VolumeSnapshots and backups in progress.

use std::fs;
use std::path::Path;
use std::process::{Child, Command};

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;

use super::Rig;

/// More than the API objects of a test cluster take in a backup, so a file of this size has volume data.
const BACKUP_PREFIX_BYTES: u64 = 1 << 20;

/// Selects the overlay `routes` and jumbo frames, because emulation is slow at encryption and per packet. The memory suffices for an
/// unoptimised image.
pub fn tune_for_storage(options: ClusterOptions) -> ClusterOptions {
    let link = json!({"match": {"name": "eth0"}, "dhcp": true, "mtu": 9216});
    let machine = serde_json::from_value(json!({"network": {"links": [link]}}));
    ClusterOptions {
        machine: Some(machine.expect("a valid machine section")),
        memory_mebibytes: 1024,
        processors: 1,
        edit_config: |config| {
            config.cluster.overlay = Some("routes".to_owned());
            // This hook replaces that of `with_workers`.
            if config.cluster.expect == Some(1) {
                config.cluster.voters = Some(1);
            }
        },
        ..options
    }
}

/// Builds a PVC manifest. `more` has extra spec fields, each followed by a comma.
pub fn claim(name: &str, class: &str, size: &str, more: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: {name}}}\n\
         spec: {{{more} storageClassName: {class}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: {size}}}}}}}\n"
    )
}

/// Builds a shell pod that mounts each PVC at a directory of the same name. `more` is as for [`claim`].
pub fn pod(name: &str, claims: &[&str], more: &str) -> String {
    let each =
        |form: fn(&str) -> String| claims.iter().map(|claim| form(claim)).collect::<String>();
    let mounts = each(|claim| format!("{{name: {claim}, mountPath: /{claim}}},"));
    let volumes =
        each(|claim| format!("{{name: {claim}, persistentVolumeClaim: {{claimName: {claim}}}}},"));
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{{more} terminationGracePeriodSeconds: 1, volumes: [{volumes}], \
         containers: [{{name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000'], volumeMounts: [{mounts}]}}]}}\n"
    )
}

/// Builds the spec field that places a [`pod`] on a machine.
pub fn select_machine(machine: u16) -> String {
    format!("nodeSelector: {{kubernetes.io/hostname: {}}},", machine_name(machine))
}

impl Rig {
    /// Creates a VolumeSnapshot and waits until it is ready.
    pub fn take_volume_snapshot(&self, name: &str, claim: &str) -> anyhow::Result<()> {
        self.apply(&format!(
            "apiVersion: snapshot.storage.k8s.io/v1\nkind: VolumeSnapshot\nmetadata: {{name: {name}}}\n\
             spec: {{source: {{persistentVolumeClaimName: {claim}}}}}\n"
        ))?;
        let ready = "--for=jsonpath={.status.readyToUse}=true";
        // An emulated machine takes minutes to copy gigabytes.
        self.kubectl.run(&["wait", ready, "volumesnapshot", name, "--timeout=15m"]).map(drop)
    }

    /// Counts the copy-on-write snapshot devices on the machines of these pods.
    pub fn count_snapshot_devices(&self, pods: &[&str]) -> anyhow::Result<usize> {
        let mut count = 0;
        for pod in pods {
            // A machine with only secondary replicas has no device-mapper devices.
            let names = self.shell("default", pod, "cat /sys/block/*/dm/name || :")?;
            count += names.lines().filter(|name| name.starts_with("podium-snapshot-")).count();
        }
        Ok(count)
    }
}

/// A child process that is killed on drop.
pub struct Background(pub Child);

impl Drop for Background {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A `podium backup save` that is stopped in its first volume, so that the backup keeps its snapshots. Dropping it cancels the backup.
pub struct StalledBackup {
    _client: Background,
    _directory: TempDir,
}

impl StalledBackup {
    /// Each volume needs more incompressible data than the socket buffers hold.
    pub fn start(rig: &mut Rig, cli: &Path, key: &str) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut save = Command::new(cli);
        save.args(rig.podium_arguments(&["backup", "save", "--key", key]));
        save.arg(directory.path().join("backup"));
        let mut client = Background(save.spawn()?);
        let exit_status = rig.until("the backup to reach a volume", |_| {
            let mut saved_bytes = 0;
            for file in fs::read_dir(&directory)? {
                saved_bytes += file?.metadata()?.len();
            }
            let exit_status = client.0.try_wait()?;
            Ok((exit_status.is_some() || saved_bytes > BACKUP_PREFIX_BYTES).then_some(exit_status))
        })?;
        ensure!(exit_status.is_none(), "the backup ended before it was stopped: {exit_status:?}");
        kill_process(Pid::from_child(&client.0), Signal::STOP)?;
        Ok(Self { _client: client, _directory: directory })
    }
}
