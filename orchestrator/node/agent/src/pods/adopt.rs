//! Pod recovery after a restart of the node process or a reboot.
//!
//! Before handling the first change, the agent scans for pod records on disk and for running shims (the per-pod
//! supervisor processes). An unresponsive shim is treated as dead: all processes of its pod are killed here, once, so
//! that no container runs twice later.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use podium_pod_lifecycle::{
    ContainerRecord, Instance, InstanceState, PodRecord, PodRecordV1, RecoveredState, Sandbox,
};
use podium_shim_protocol::{self as protocol};
use podium_std_ext::format_chain;
use podium_types::k8s::api::core::v1::Pod;

use crate::config::AgentConfig;
use crate::host::Host;
use crate::interface::PodRef;
use crate::node::cgroup;
use crate::pod::runtime::{PodRuntime, RunningSandbox};
use crate::pods::records;
use crate::sandbox::{self};
use crate::shim::{Shim, Subscription};

/// A pod from an earlier agent process or boot, found on disk at startup.
pub(crate) struct RecoveredPod {
    pub(crate) record: Option<PodRecord>,
    /// The shim's current status and a subscription to its events. `None` if no shim responds.
    pub(crate) shim: Option<(protocol::PodStatus, Subscription)>,
    /// True if the shim's directory exists, which means that the pod ran during this boot.
    pub(crate) this_boot: bool,
}

/// Scans for leftover pod records and shims. Returns them by pod UID. Kills the processes of a pod whose shim does not
/// respond.
pub(crate) async fn scan(config: &AgentConfig) -> io::Result<BTreeMap<String, RecoveredPod>> {
    let mut records: BTreeMap<_, _> = records::scan(&config.state_dir)?.into_iter().collect();
    let shims = directory_names(&config.run_dir)?;
    let uids: BTreeSet<String> = records.keys().chain(&shims).cloned().collect();
    let mut found = BTreeMap::new();
    for uid in uids {
        let dir = config.shim_dir(&uid);
        let this_boot = shims.contains(&uid) && dir.join("containers").exists();
        let shim = match Shim::at(&dir).subscribe().await {
            Ok((status, subscription)) if status.uid == uid => Some((status, subscription)),
            Ok(_) | Err(_) => {
                kill_leftover_processes(config, &uid);
                None
            }
        };
        let record = records.remove(&uid).flatten();
        found.insert(uid, RecoveredPod { record, shim, this_boot });
    }
    Ok(found)
}

fn kill_leftover_processes(config: &AgentConfig, uid: &str) {
    if let Err(error) = cgroup::kill(&config.pod_cgroup_path(uid)) {
        tracing::warn!(
            pod = uid,
            error = format_chain(&error),
            "cannot kill the processes left by a dead shim"
        );
    }
}

/// Adopts a recovered pod. Returns the pod's command executor, its recovered state and the subscription to its shim.
/// `pod` is the Pod object, if it still exists in the API.
pub(crate) fn take_over(
    host: &Arc<Host>,
    uid: &str,
    pod: Option<Arc<Pod>>,
    found: RecoveredPod,
) -> (Arc<PodRuntime>, RecoveredState, Option<Subscription>) {
    let record = found.record.clone().unwrap_or_else(|| blank_record(uid, pod.as_deref()));
    let pod = pod.unwrap_or_else(|| Arc::new(record.object()));
    let PodRecordV1 { addresses, containers, .. } = record.clone().into_latest();
    let image_ids =
        containers.into_iter().filter_map(|(name, container)| Some((name, container.image?.id)));
    let shim_pid = found.shim.as_ref().map(|(status, _)| status.pid);
    let running = RunningSandbox { addresses, shim_pid, image_ids: image_ids.collect() };
    let runtime = Arc::new(PodRuntime::new(Arc::clone(host), pod, running));
    let found = RecoveredPod { record: Some(record.clone()), ..found };
    let sandbox = sandbox_of(&runtime, &found);
    (runtime, (record, sandbox), found.shim.map(|(_, subscription)| subscription))
}

/// An empty replacement for a corrupt pod record. It causes the sandbox to be recreated.
fn blank_record(uid: &str, pod: Option<&Pod>) -> PodRecord {
    let PodRef { namespace, name, .. } = pod.map(PodRef::from_pod).unwrap_or_default();
    let uid = uid.to_owned();
    PodRecord::V1(PodRecordV1 { uid, namespace, name, ..PodRecordV1::default() })
}

/// Converts the recovered sandbox for the pod state machine. `None` if the sandbox belongs to an earlier boot.
fn sandbox_of(runtime: &PodRuntime, found: &RecoveredPod) -> Option<Sandbox> {
    if let Some((status, _)) = &found.shim {
        let instances = status.containers.iter().map(|container| {
            let instance =
                Instance { container: container.name.clone(), attempt: container.attempt };
            let state = match &container.state {
                protocol::ContainerState::Created { .. } => InstanceState::Created,
                protocol::ContainerState::Running { started_at, .. } => {
                    InstanceState::Running { started_at: sandbox::timestamp(*started_at) }
                }
                protocol::ContainerState::Exited(record) => {
                    InstanceState::Exited(runtime.read_exit(&instance, record))
                }
            };
            (instance, state)
        });
        return Some(Sandbox { alive: true, instances: instances.collect() });
    }
    if !found.this_boot {
        return None;
    }
    // The shim has died during this boot. Recover the exits that it recorded.
    let record = found.record.clone()?.into_latest();
    let read_exited_instance = |(container, record): (&String, &ContainerRecord)| {
        let instance = Instance { container: container.clone(), attempt: record.running? };
        let exit = sandbox::recorded_exit(&runtime.dir(), &instance.id())?;
        let exit = runtime.read_exit(&instance, &exit);
        Some((instance, InstanceState::Exited(exit)))
    };
    Some(Sandbox {
        alive: false,
        instances: record.containers.iter().filter_map(read_exited_instance).collect(),
    })
}

fn directory_names(path: &Path) -> io::Result<BTreeSet<String>> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        Err(error) => return Err(error),
    };
    let mut names = BTreeSet::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string());
    }
    Ok(names)
}
