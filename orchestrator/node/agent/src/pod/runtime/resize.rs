//! In-place pod resize. The agent writes the new limits directly to the cgroups of the running pod; the shim (the pod's
//! supervisor process) only sets the initial values.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use podium_pod_lifecycle::{Instance, PodEvent};
use podium_shim_protocol::Resources;
use tokio::task::JoinError;

use super::PodRuntime;
use crate::container::{container_resources, pod_resources};
use crate::pod::spec;
use crate::stats::unreclaimable_bytes;

/// A failed resize.
#[derive(Debug, thiserror::Error)]
enum ResizeError {
    #[error("{owner} uses more memory than its new limit of {limit_bytes} bytes")]
    UsageAboveLimit { owner: String, limit_bytes: u64 },
    #[error("cannot write {value:?} to {file} of {owner}: {source}")]
    Write { value: String, file: &'static str, owner: String, source: io::Error },
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// The resize of one cgroup: its path, a description of its pod or container for messages, and its new resources.
struct CgroupResize {
    path: PathBuf,
    owner: String,
    size: Resources,
}

impl PodRuntime {
    /// Applies the pod's current requests and limits to the cgroups of `instances` and of the pod.
    pub(super) async fn resize(self: &Arc<Self>, instances: Vec<Instance>) -> PodEvent {
        let pod = self.pod();
        let pod_cgroup = CgroupResize {
            path: self.cgroup(),
            owner: "the pod".to_owned(),
            size: pod_resources(&pod),
        };
        let containers = instances.iter().filter_map(|instance| {
            let spec = spec::container(&pod, &instance.container)?;
            Some(CgroupResize {
                path: self.cgroup().join(instance.runtime_id(&self.name.uid)),
                owner: format!("container {}", instance.container),
                size: container_resources(&pod, &spec, self.host.capacity.memory_bytes),
            })
        });
        let groups: Vec<CgroupResize> = containers.chain([pod_cgroup]).collect();
        let result = self.blocking(move || resize(&groups)).await;
        PodEvent::Resized(result.map_err(|error| error.to_string()))
    }
}

/// Applies the resize, or changes nothing if a limit would cause an OOM kill. The pod cgroup is last in the list but is
/// written first, so that a growing container does not hit the old pod limit.
fn resize(groups: &[CgroupResize]) -> Result<(), ResizeError> {
    for CgroupResize { path, owner, size } in groups {
        if let Some(limit_bytes) = size.memory_max_bytes
            && unreclaimable_bytes(path) > limit_bytes
        {
            return Err(ResizeError::UsageAboveLimit { owner: owner.clone(), limit_bytes });
        }
    }
    groups.iter().rev().try_for_each(write)
}

/// Writes a cgroup's CPU weight and its CPU and memory limits. An unset limit is written as `max`.
fn write(CgroupResize { path, owner, size }: &CgroupResize) -> Result<(), ResizeError> {
    let or_max = |limit: Option<String>| Some(limit.unwrap_or_else(|| "max".to_owned()));
    let files = [
        ("cpu.weight", size.cpu_weight.map(|weight| weight.to_string())),
        (
            "cpu.max",
            or_max(size.cpu_quota.map(|quota| format!("{} {}", quota.quota_us, quota.period_us))),
        ),
        ("memory.max", or_max(size.memory_max_bytes.map(|bytes| bytes.to_string()))),
    ];
    for (file, value) in files {
        // The cgroup of a container that just exited is gone. A native machine may lack the controller.
        if let Some(value) = value
            && let Err(source) = fs::write(path.join(file), &value)
            && path.join(file).exists()
        {
            return Err(ResizeError::Write { value, file, owner: owner.clone(), source });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{CgroupResize, Resources, fs, resize};

    #[test]
    fn memory_limit_may_drop_below_cache_but_not_below_usage() {
        let group = tempfile::tempdir().expect("a folder");
        let path = group.path();
        fs::write(path.join("memory.current"), "900\n").expect("a file");
        fs::write(path.join("memory.stat"), "anon 400\nactive_file 200\ninactive_file 300\n")
            .expect("a file");
        let limit = |bytes| {
            let size = Resources { memory_max_bytes: Some(bytes), ..Resources::default() };
            let group = |path| CgroupResize { path, owner: "it".to_owned(), size: size.clone() };
            resize(&[path.join("ended"), path.to_owned()].map(group))
                .map_err(|error| error.to_string())
        };
        assert_eq!(limit(400), Ok(()));
        assert_eq!(
            limit(399),
            Err("it uses more memory than its new limit of 399 bytes".to_owned())
        );
        assert_eq!(fs::read_to_string(path.join("memory.max")).expect("a limit"), "400");
    }
}
