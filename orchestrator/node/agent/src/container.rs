//! Sandbox and container configuration for the shim, the process that runs a pod's containers (compare the kubelet's
//! CRI configs). Merges the pod spec, the image config and node defaults.

pub(crate) mod annotations;
pub(crate) mod signals;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use podium_pod_lifecycle::{Instance, QosClass, qos_class};
use podium_shim_protocol::{
    Capabilities, ContainerConfig, Device, LogLimits, Mount, PodConfig, Propagation, Resources,
    RunAs, Seccomp, Security, Stdio, cpu_quota, cpu_weight,
};
use podium_types::k8s::api::core::v1::{
    Container, Pod, PodSecurityContext, SeccompProfile, SecurityContext, VolumeDevice, VolumeMount,
};
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity as Text;
use podium_types::object::list_at;
use podium_types::quantity::Quantity;
use podium_types::requirements::RequirementKind;
use podium_types::stack_annotations::{self, AWAIT_ATTACH};
use serde_json::Value;

use crate::config::AgentConfig;
use crate::env::{Environment, VariableError};
use crate::interface::{PodRef, PulledImage};
use crate::pod::spec;
use crate::{dns, env, volumes};

/// The reason why a spec and an image do not yield a valid container.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ContainerConfigError {
    #[error(transparent)]
    Variable(#[from] VariableError),
    #[error(transparent)]
    Populate(#[from] annotations::PopulateError),
    #[error(transparent)]
    ImageVolumes(#[from] annotations::ImageVolumesError),
    #[error("no command specified")]
    NoCommand,
    #[error("cannot find volume \"{0}\" to mount")]
    VolumeNotFound(String),
    #[error("volume {0} has volumeMode Block, but is specified in volumeMounts")]
    BlockVolumeAsMount(String),
    #[error("volume {0} does not have volumeMode Block, but is specified in volumeDevices")]
    NotABlockVolume(String),
    #[error("{field} {id} is not a valid ID")]
    InvalidId { field: &'static str, id: i64 },
    #[error("group {0} is not a valid group ID")]
    InvalidGroup(i64),
    #[error("seccomp profile of type {0} is not supported")]
    UnsupportedSeccompProfile(String),
}

/// Inputs for building a container's configuration.
pub(crate) struct ContainerInputs<'a> {
    pub(crate) config: &'a AgentConfig,
    pub(crate) pod: &'a Pod,
    pub(crate) container: &'a Container,
    pub(crate) instance: &'a Instance,
    pub(crate) image: &'a PulledImage,
    pub(crate) environment: Environment,
    pub(crate) volumes: &'a volumes::PublishedVolumes,
    /// The node's total memory. A Burstable pod's OOM score depends on the fraction of it that the pod requests.
    pub(crate) memory_bytes: u64,
}

/// The paths of a container instance (one run of a container) that outlive the pod's shim.
pub(crate) struct InstancePaths {
    /// `<state>/<uid>/containers/<id>`.
    pub(crate) root: PathBuf,
}

impl InstancePaths {
    pub(crate) fn new(config: &AgentConfig, uid: &str, instance: &Instance) -> Self {
        Self { root: config.pod_dir(uid).join("containers").join(instance.id()) }
    }

    pub(crate) fn upper(&self) -> PathBuf {
        self.root.join("upper")
    }

    pub(crate) fn work(&self) -> PathBuf {
        self.root.join("work")
    }

    /// The file mounted at the container's `terminationMessagePath`.
    pub(crate) fn termination_message(&self) -> PathBuf {
        self.root.join("termination-message")
    }
}

/// Directory of the files mounted into all of a pod's containers: `<state>/<uid>/etc`. Containers may write to them, so
/// they are on disk and count as the pod's ephemeral storage. On tmpfs they could exhaust node memory.
pub(crate) fn etc_dir(config: &AgentConfig, uid: &str) -> PathBuf {
    config.pod_dir(uid).join("etc")
}

/// The log path of a container instance, relative to the pod's log directory.
pub(crate) fn log_path(instance: &Instance) -> String {
    format!("{}/{}.log", instance.container, instance.attempt)
}

/// Builds the shim's pod configuration. `pids_max` limits processes and threads.
pub(crate) fn pod_config(config: &AgentConfig, pod: &Pod, pids_max: Option<u64>) -> PodConfig {
    let name = PodRef::from_pod(pod);
    let spec = pod.spec.as_ref();
    let is_set = |flag: Option<bool>| flag == Some(true);
    let context = spec.and_then(|spec| spec.security_context.as_ref());
    let sysctls = context.and_then(|context| context.sysctls.as_deref()).unwrap_or_default();
    let bidirectional =
        |mount: &VolumeMount| mount.mount_propagation.as_deref() == Some("Bidirectional");
    let mut mounts =
        spec::containers(pod).flat_map(|container| container.volume_mounts.iter().flatten());
    let host_mounts = mounts.any(bidirectional);
    PodConfig {
        hostname: dns::hostname(pod, &config.cluster_domain),
        cgroup: config.pod_cgroup(&name.uid),
        resources: Resources { pids_max, ..pod_resources(pod) },
        host_network: is_set(spec.and_then(|spec| spec.host_network)),
        host_pid: is_set(spec.and_then(|spec| spec.host_pid)),
        host_ipc: is_set(spec.and_then(|spec| spec.host_ipc)),
        host_mounts,
        sysctls: sysctls.iter().map(|sysctl| (sysctl.name.clone(), sysctl.value.clone())).collect(),
        shm_bytes: 0,
        log_dir: config
            .pod_log_dir(&name.namespace, &name.name, &name.uid)
            .to_string_lossy()
            .into_owned(),
        log_limits: LogLimits::default(),
        shared_pid: is_set(spec.and_then(|spec| spec.share_process_namespace)),
        // Assigned when the sandbox is created.
        first_host_id: None,
        filter_dir: config.run_dir.with_file_name("filters").to_string_lossy().into_owned(),
        uid: name.uid,
        name: name.name,
        namespace: name.namespace,
    }
}

/// Builds the shim's container configuration.
pub(crate) fn container_config(
    from: ContainerInputs<'_>,
) -> Result<ContainerConfig, ContainerConfigError> {
    let ContainerInputs {
        config,
        pod,
        container,
        instance,
        image,
        environment,
        volumes,
        memory_bytes,
    } = from;
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let paths = InstancePaths::new(config, uid, instance);
    let args = env::command_line(container, &image.entrypoint, &image.cmd, &environment)?;
    if args.is_empty() {
        return Err(ContainerConfigError::NoCommand);
    }
    annotations::check_image_volumes(pod, container, &image.volumes)?;
    let text = |path: PathBuf| path.to_string_lossy().into_owned();
    let context = container.security_context.as_ref();
    let pod_context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let mut mounts = build_mounts(config, pod, container, &paths, &environment, volumes)?;
    let devices = build_devices(container, volumes)?;
    mounts.extend(devices.iter().filter_map(device_mount));
    let working_dir = container.working_dir.as_ref().filter(|dir| !dir.is_empty());
    Ok(ContainerConfig {
        id: instance.id(),
        name: container.name.clone(),
        attempt: instance.attempt,
        args,
        env: environment.into_pairs(),
        working_dir: absolute(working_dir.unwrap_or(&image.working_dir)),
        run_as: run_as(
            context,
            pod_context,
            annotations::user(pod, container).unwrap_or(&image.user),
        )?,
        layers: image.layers.iter().map(|layer| layer.to_string_lossy().into_owned()).collect(),
        upper_dir: text(paths.upper()),
        work_dir: text(paths.work()),
        mounts,
        security: security(context, pod_context)?,
        resources: container_resources(pod, container, memory_bytes),
        stdio: Stdio {
            terminal: container.tty == Some(true),
            stdin: container.stdin == Some(true),
            stdin_once: container.stdin_once == Some(true),
            awaits_attach: stack_annotations::is_true(&pod.metadata, AWAIT_ATTACH),
        },
        log_path: log_path(instance),
        pid_namespace_of: None,
        devices,
        anonymous_volumes: image.volumes.clone(),
        anonymous_volume_dir: text(paths.root.join("volumes")),
        cgroup_name: Some(instance.runtime_id(uid)),
        hooks: Vec::new(),
        populations: annotations::populations(pod, container, volumes)?,
    })
}

/// Lists a container's mounts: its volumes, then the `/etc` files and the termination log, unless a volume is mounted
/// at their path.
fn build_mounts(
    config: &AgentConfig,
    pod: &Pod,
    container: &Container,
    paths: &InstancePaths,
    environment: &Environment,
    volumes: &volumes::PublishedVolumes,
) -> Result<Vec<Mount>, ContainerConfigError> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let mut mounts = Vec::new();
    for mount in container.volume_mounts.iter().flatten() {
        mounts.push(volume_mount(mount, environment, volumes)?);
    }
    let has_volume_at = |path: &str| {
        container.volume_mounts.iter().flatten().any(|mount| same_path(&mount.mount_path, path))
    };
    let etc = etc_dir(config, uid);
    let context = container.security_context.as_ref();
    let read_only_root =
        context.and_then(|context| context.read_only_root_filesystem) == Some(true);
    for name in ["hosts", "hostname", "resolv.conf"] {
        let destination = format!("/etc/{name}");
        if !has_volume_at(&destination) {
            // The kubelet's hosts file is always writable; containerd's two files follow the root.
            let read_only = read_only_root && name != "hosts";
            mounts.push(Mount { read_only, ..file_mount(&etc.join(name), destination) });
        }
    }
    let message_path = container
        .termination_message_path
        .clone()
        .unwrap_or_else(|| "/dev/termination-log".to_owned());
    if !message_path.is_empty() && !has_volume_at(&message_path) {
        mounts.push(file_mount(&paths.termination_message(), absolute(&message_path)));
    }
    Ok(mounts)
}

/// Converts one entry of `volumeMounts` to the shim's mount of the published volume.
fn volume_mount(
    mount: &VolumeMount,
    environment: &Environment,
    volumes: &volumes::PublishedVolumes,
) -> Result<Mount, ContainerConfigError> {
    let volume = volumes
        .get(&mount.name)
        .ok_or_else(|| ContainerConfigError::VolumeNotFound(mount.name.clone()))?;
    if volume.block {
        return Err(ContainerConfigError::BlockVolumeAsMount(mount.name.clone()));
    }
    let sub_path = match (&mount.sub_path, &mount.sub_path_expr) {
        (Some(path), _) if !path.is_empty() => Some(path.clone()),
        (_, Some(expression)) if !expression.is_empty() => {
            Some(environment.expand_all(expression)?)
        }
        _ => None,
    };
    Ok(Mount {
        source: volume.path.to_string_lossy().into_owned(),
        layers: volume.layers.clone(),
        // The shim resolves the path at mount time, because containers can modify their volumes at any moment.
        sub_path: sub_path.unwrap_or_default(),
        destination: absolute(&mount.mount_path),
        read_only: mount.read_only == Some(true) || volume.read_only,
        volume: mount.name.clone(),
        recursive_read_only: podium_pod_lifecycle::is_recursively_read_only(mount),
        // A pod that mounts the node's `/dev` read-only still needs a mount point there for `/dev/termination-log`.
        // runc also creates it.
        allow_mount_points: volume.pod_owned
            || (volume.path == Path::new("/dev") && same_path(&mount.mount_path, "/dev")),
        propagation: match mount.mount_propagation.as_deref() {
            Some("HostToContainer") => Propagation::HostToContainer,
            Some("Bidirectional") => Propagation::Bidirectional,
            Some(_) | None => Propagation::Private,
        },
    })
}

fn build_devices(
    container: &Container,
    volumes: &volumes::PublishedVolumes,
) -> Result<Vec<Device>, ContainerConfigError> {
    let mut devices = Vec::new();
    for VolumeDevice { name, device_path } in container.volume_devices.iter().flatten() {
        let Some(volume) = volumes.get(name).filter(|volume| volume.block) else {
            return Err(ContainerConfigError::NotABlockVolume(name.clone()));
        };
        let source = volume.path.to_string_lossy().into_owned();
        devices.push(Device {
            source,
            destination: absolute(device_path),
            read_only: volume.read_only,
        });
    }
    Ok(devices)
}

/// Returns the bind mount that provides a device outside `/dev`, because the shim creates device nodes only in `/dev`.
fn device_mount(device: &Device) -> Option<Mount> {
    let is_in_dev = Path::new(&device.destination).starts_with("/dev");
    (!is_in_dev).then(|| file_mount(Path::new(&device.source), device.destination.clone()))
}

fn file_mount(source: &Path, destination: String) -> Mount {
    Mount { source: source.to_string_lossy().into_owned(), destination, ..Mount::default() }
}

fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

fn same_path(left: &str, right: &str) -> bool {
    Path::new(&absolute(left)).components().eq(Path::new(&absolute(right)).components())
}

/// Determines a container's user and groups. The container's security context overrides the pod's.
fn run_as(
    context: Option<&SecurityContext>,
    pod: Option<&PodSecurityContext>,
    image_user: &str,
) -> Result<RunAs, ContainerConfigError> {
    let mut supplemental_groups = Vec::new();
    let groups = pod.and_then(|pod| pod.supplemental_groups.as_deref()).unwrap_or_default();
    for group in groups.iter().copied().chain(pod.and_then(|pod| pod.fs_group)) {
        supplemental_groups
            .push(u32::try_from(group).map_err(|_| ContainerConfigError::InvalidGroup(group))?);
    }
    let uid =
        context.and_then(|context| context.run_as_user).or(pod.and_then(|pod| pod.run_as_user));
    let gid =
        context.and_then(|context| context.run_as_group).or(pod.and_then(|pod| pod.run_as_group));
    let non_root = context
        .and_then(|context| context.run_as_non_root)
        .or(pod.and_then(|pod| pod.run_as_non_root))
        == Some(true);
    Ok(RunAs {
        image_user: image_user.to_owned(),
        uid: uid.map(|id| check_id("runAsUser", id)).transpose()?,
        gid: gid.map(|id| check_id("runAsGroup", id)).transpose()?,
        supplemental_groups,
        non_root,
        strict_groups: pod.and_then(|pod| pod.supplemental_groups_policy.as_deref())
            == Some("Strict"),
    })
}

fn check_id(field: &'static str, id: i64) -> Result<u32, ContainerConfigError> {
    u32::try_from(id).map_err(|_| ContainerConfigError::InvalidId { field, id })
}

/// Converts a container's security context for the shim. Only the seccomp profile falls back to the pod's.
fn security(
    context: Option<&SecurityContext>,
    pod: Option<&PodSecurityContext>,
) -> Result<Security, ContainerConfigError> {
    let capabilities = context.and_then(|context| context.capabilities.as_ref());
    let flag = |field: fn(&SecurityContext) -> Option<bool>| context.and_then(field);
    let profile = context
        .and_then(|context| context.seccomp_profile.as_ref())
        .or(pod.and_then(|pod| pod.seccomp_profile.as_ref()));
    Ok(Security {
        privileged: flag(|context| context.privileged) == Some(true),
        capabilities: Capabilities {
            add: capabilities.and_then(|capabilities| capabilities.add.clone()).unwrap_or_default(),
            drop: capabilities
                .and_then(|capabilities| capabilities.drop.clone())
                .unwrap_or_default(),
        },
        read_only_root: flag(|context| context.read_only_root_filesystem) == Some(true),
        no_new_privileges: flag(|context| context.allow_privilege_escalation) == Some(false),
        seccomp: seccomp(profile)?,
        unmasked_proc: context.and_then(|context| context.proc_mount.as_deref())
            == Some("Unmasked"),
    })
}

/// Resolves the seccomp profile. The default is `RuntimeDefault`: nodes have no shell, so a weaker default would have
/// no benefit.
fn seccomp(profile: Option<&SeccompProfile>) -> Result<Seccomp, ContainerConfigError> {
    match profile.map(|profile| profile.type_.as_str()) {
        None | Some("RuntimeDefault") => Ok(Seccomp::RuntimeDefault),
        Some("Unconfined") => Ok(Seccomp::Unconfined),
        Some(other) => Err(ContainerConfigError::UnsupportedSeccompProfile(other.to_owned())),
    }
}

fn amount(list: Option<&BTreeMap<String, Text>>, name: &str) -> Option<Quantity> {
    list?.get(name).and_then(|text| Quantity::parse(&text.0).ok())
}

fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

/// Converts a container's requests and limits to cgroup values.
pub(crate) fn container_resources(
    pod: &Pod,
    container: &Container,
    memory_bytes: u64,
) -> Resources {
    let resources = container.resources.as_ref();
    let requests = resources.and_then(|resources| resources.requests.as_ref());
    let limits = resources.and_then(|resources| resources.limits.as_ref());
    let cpu_request = amount(requests, "cpu").or_else(|| amount(limits, "cpu"));
    let memory_request = amount(requests, "memory").or_else(|| amount(limits, "memory"));
    // Language runtimes size themselves by the container's cgroup, so it shows a pod-level limit too.
    let pod_limits = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.limits.as_ref());
    let limit = |name| {
        [limits, pod_limits]
            .into_iter()
            .filter_map(|list| amount(list, name))
            .find(|limit| !limit.is_zero())
    };
    Resources {
        cpu_weight: Some(cpu_weight(
            cpu_request.map_or(0, |request| unsigned(request.milli_value())),
        )),
        cpu_quota: limit("cpu").map(|limit| cpu_quota(unsigned(limit.milli_value()))),
        memory_max_bytes: limit("memory").map(|limit| unsigned(limit.value())),
        pids_max: None,
        oom_score_adj: Some(oom_score_adj(
            qos_class(pod),
            memory_request.map_or(0, |request| unsigned(request.value())),
            memory_bytes,
        )),
    }
}

/// The pod-level memory limit, if any.
pub(crate) fn memory_limit(pod: &Pod) -> Option<u64> {
    pod_resources(pod).memory_max_bytes
}

/// Computes the pod-level cgroup values. The CPU weight covers all containers, and a limit is set only if the pod or
/// every container has one. Ephemeral containers have no limits other than these.
pub(crate) fn pod_resources(pod: &Pod) -> Resources {
    let spec = podium_types::to_value(&pod.spec).unwrap_or_default();
    let limits = RequirementKind::Limits.of_pod(&spec);
    let limit = |name| if has_pod_limit(&spec, name) { limits.get(name).copied() } else { None };
    let requests = podium_pod_lifecycle::resources::pod_requests(pod);
    Resources {
        cpu_weight: Some(cpu_weight(unsigned(requests.get("cpu")))),
        cpu_quota: limit("cpu").map(|limit| cpu_quota(unsigned(limit.milli_value()))),
        memory_max_bytes: limit("memory").map(|limit| unsigned(limit.value())),
        pids_max: None,
        // The shim is small and the pod depends on it, so it is OOM-killed after all of the pod's processes.
        oom_score_adj: Some(-998),
    }
}

/// Whether a pod spec limits a resource, at the pod level or in every container.
fn has_pod_limit(spec: &Value, resource: &str) -> bool {
    let has_limit = |owner| {
        let limits = RequirementKind::Limits.of_container(owner);
        limits.get(resource).is_some_and(|limit| !limit.is_zero())
    };
    let mut containers =
        ["initContainers", "containers"].into_iter().flat_map(|field| list_at(spec, &[field]));
    has_limit(spec) || containers.all(has_limit)
}

/// The OOM score adjustment for a QoS class. For Burstable, it falls as the requested fraction of node memory grows.
fn oom_score_adj(class: QosClass, memory_request_bytes: u64, memory_bytes: u64) -> i32 {
    match class {
        QosClass::Guaranteed => -997,
        QosClass::BestEffort => 1000,
        QosClass::Burstable => {
            let share = u128::from(memory_request_bytes)
                .saturating_mul(1000)
                .div_euclid(memory_bytes.max(1).into());
            1000_i32.saturating_sub(i32::try_from(share).unwrap_or(1000)).clamp(3, 999)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ContainerInputs, container_config, oom_score_adj, pod_config, volume_mount};
    use crate::config::AgentConfig;
    use crate::env::Environment;
    use crate::interface::PulledImage;
    use crate::volumes::PublishedVolume;
    use podium_pod_lifecycle::{Instance, QosClass};
    use podium_shim_protocol::{ContainerConfig, CpuQuota, Seccomp};
    use podium_types::k8s::api::core::v1::Pod;
    use serde_json::{Value, json};
    use std::collections::BTreeMap;
    use std::path::PathBuf;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(
            json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}, "spec": spec}),
        )
        .expect("a pod")
    }

    fn config() -> AgentConfig {
        AgentConfig::production("n1".to_owned(), Vec::new(), Vec::new())
    }

    fn made(spec: Value) -> Result<ContainerConfig, String> {
        let pod = pod(spec);
        let container = pod.spec.as_ref().expect("a spec").containers.first().expect("a container");
        let image = PulledImage {
            entrypoint: vec!["/run".to_owned()],
            user: "redis".to_owned(),
            working_dir: "/data".to_owned(),
            layers: vec![PathBuf::from("/layers/1")],
            ..PulledImage::default()
        };
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let read_only = volumes.into_iter().any(|volume| volume.secret.is_some());
        let volume = PublishedVolume {
            path: PathBuf::from("/vol/v"),
            read_only,
            ..PublishedVolume::default()
        };
        container_config(ContainerInputs {
            config: &config(),
            pod: &pod,
            container,
            instance: &Instance { container: "c".to_owned(), attempt: 2 },
            image: &image,
            environment: Environment::default(),
            volumes: &BTreeMap::from([("v".to_owned(), volume)]),
            memory_bytes: 1 << 30,
        })
        .map_err(|error| error.to_string())
    }

    #[test]
    fn sub_path_expr_expands_variables() {
        let mut environment = Environment::default();
        environment.set("POD_NAME", "web-0".to_owned()).unwrap();
        let volume =
            PublishedVolume { path: PathBuf::from("/vol/v"), ..PublishedVolume::default() };
        let volumes = BTreeMap::from([("v".to_owned(), volume)]);
        let part = |expression: &str| {
            let mount = json!({"name": "v", "mountPath": "/data", "subPathExpr": expression});
            let mount = serde_json::from_value(mount).expect("a mount");
            volume_mount(&mount, &environment, &volumes).expect("a mount").sub_path
        };
        assert_eq!(part("$(POD_NAME)/logs"), "web-0/logs");
        assert_eq!(part("$$(POD_NAME)"), "$(POD_NAME)");
        let unknown = environment.expand_all("$(POD_NAME)/$(TENANT)");
        assert_eq!(unknown.unwrap_err().to_string(), "missing value for TENANT");
    }

    #[test]
    fn resources_are_converted_to_cgroup_values() {
        let resources = json!({"requests": {"cpu": "100m", "memory": "100Mi"}, "limits": {"cpu": "500m", "memory": "200Mi"}});
        let config = made(json!({"containers": [{"name": "c", "resources": resources}]}))
            .expect("a configuration");
        assert_eq!(config.resources.cpu_weight, Some(4));
        assert_eq!(
            config.resources.cpu_quota,
            Some(CpuQuota { quota_us: 50_000, period_us: 100_000 })
        );
        assert_eq!(config.resources.memory_max_bytes, Some(200 << 20));
        assert_eq!(config.resources.oom_score_adj, Some(1000 - 97));
        let bare = made(json!({"containers": [{"name": "c"}]})).expect("a configuration");
        assert_eq!(bare.resources.memory_max_bytes, None);
        assert_eq!(
            (bare.resources.cpu_weight, bare.resources.oom_score_adj),
            (Some(1), Some(1000))
        );
    }

    #[test]
    fn oom_score_depends_on_qos_class_and_memory_request() {
        assert_eq!(oom_score_adj(QosClass::Guaranteed, 1, 100), -997);
        assert_eq!(oom_score_adj(QosClass::Burstable, 0, 100), 999);
        assert_eq!(oom_score_adj(QosClass::Burstable, 50, 100), 500);
        assert_eq!(oom_score_adj(QosClass::Burstable, 100, 100), 3);
    }

    #[test]
    fn etc_files_are_mounted_unless_a_volume_overrides_them() {
        let spec = json!({"containers": [{"name": "c", "volumeMounts": [
            {"name": "v", "mountPath": "/etc/hosts"}, {"name": "v", "mountPath": "data", "readOnly": true}]}],
            "volumes": [{"name": "v", "emptyDir": {}}]});
        let config = made(spec).expect("a configuration");
        let list: Vec<_> = config
            .mounts
            .iter()
            .map(|mount| (mount.source.as_str(), mount.destination.as_str(), mount.read_only))
            .collect();
        assert_eq!(
            list,
            [
                ("/vol/v", "/etc/hosts", false),
                ("/vol/v", "/data", true),
                ("/var/lib/podium/pods/u/etc/hostname", "/etc/hostname", false),
                ("/var/lib/podium/pods/u/etc/resolv.conf", "/etc/resolv.conf", false),
                (
                    "/var/lib/podium/pods/u/containers/c.2/termination-message",
                    "/dev/termination-log",
                    false
                ),
            ]
        );
    }

    #[test]
    fn secret_volume_is_read_only_and_unknown_volume_fails() {
        let mounts = json!([{"name": "v", "mountPath": "/v"}]);
        let spec = json!({"containers": [{"name": "c", "volumeMounts": mounts}],
            "volumes": [{"name": "v", "secret": {"secretName": "s"}}]});
        assert!(made(spec).expect("a configuration").mounts.first().expect("a mount").read_only);
        let spec = json!({"containers": [{"name": "c", "volumeMounts": [{"name": "w", "mountPath": "/w"}]}]});
        assert_eq!(made(spec), Err("cannot find volume \"w\" to mount".to_owned()));
    }

    #[test]
    fn container_security_context_overrides_pod_context() {
        let spec = json!({
            "securityContext": {"runAsUser": 1, "runAsGroup": 2, "fsGroup": 3, "supplementalGroups": [4], "runAsNonRoot": true},
            "containers": [{"name": "c", "securityContext": {"runAsUser": 9, "allowPrivilegeEscalation": false,
                "seccompProfile": {"type": "Unconfined"}, "capabilities": {"add": ["NET_ADMIN"], "drop": ["ALL"]}}}]
        });
        let config = made(spec).expect("a configuration");
        assert_eq!(
            (config.run_as.uid, config.run_as.gid, config.run_as.non_root),
            (Some(9), Some(2), true)
        );
        assert_eq!(config.run_as.supplemental_groups, [4, 3]);
        assert_eq!(config.run_as.image_user, "redis");
        assert_eq!(config.security.seccomp, Seccomp::Unconfined);
        assert!(config.security.no_new_privileges);
        assert_eq!(config.security.capabilities.drop, ["ALL"]);
        let local = json!({"containers": [{"name": "c", "securityContext": {"seccompProfile": {"type": "Localhost"}}}]});
        assert_eq!(
            made(local),
            Err("seccomp profile of type Localhost is not supported".to_owned())
        );
    }

    #[test]
    fn pod_cgroup_is_limited_only_if_every_container_is() {
        let limited = json!({"name": "a", "resources": {"limits": {"memory": "64Mi", "cpu": "1"}}});
        let both = pod_config(
            &config(),
            &pod(json!({"containers": [limited, limited], "hostNetwork": true})),
            Some(100),
        );
        assert_eq!(both.resources.pids_max, Some(100));
        assert_eq!(both.resources.memory_max_bytes, Some(128 << 20));
        assert_eq!(
            both.resources.cpu_quota,
            Some(CpuQuota { quota_us: 200_000, period_us: 100_000 })
        );
        assert!(both.host_network);
        assert_eq!(
            (both.cgroup.as_str(), both.log_dir.as_str()),
            ("/kubepods/podu", "/var/log/pods/ns_p_u")
        );
        let one =
            pod_config(&config(), &pod(json!({"containers": [limited, {"name": "b"}]})), None);
        assert_eq!((one.resources.memory_max_bytes, one.resources.cpu_quota), (None, None));
    }

    #[test]
    fn pod_limit_still_applies_with_init_containers() {
        let limited =
            |bytes: &str| json!({"name": "c", "resources": {"limits": {"memory": bytes}}});
        let mut sidecar = limited("1");
        sidecar["restartPolicy"] = json!("Always");
        for (init, most) in [
            (limited("2"), Some(5)),
            (limited("9"), Some(9)),
            (sidecar, Some(6)),
            (json!({"name": "i"}), None),
        ] {
            let pod = json!({"spec": {"initContainers": [init], "containers": [limited("5")]}});
            assert_eq!(super::memory_limit(&serde_json::from_value(pod).expect("a pod")), most);
        }
    }
}
