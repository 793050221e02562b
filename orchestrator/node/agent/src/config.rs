//! Node agent configuration (compare `KubeletConfiguration`): paths, reserved resources and concurrency limits.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_limits::sizing;
use podium_pod_lifecycle::WITHDRAW_LIMIT;

use crate::data_disks::DataDisks;
use crate::devices::DeviceResource;

/// Node resources reserved for the system (the kubelet's `systemReserved`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reserved {
    /// CPU in millicores.
    pub cpu_milli: u64,
    /// Memory, in bytes, including the eviction threshold.
    pub memory_bytes: u64,
}

impl Default for Reserved {
    fn default() -> Self {
        Self { cpu_milli: 100, memory_bytes: sizing::RESERVED_BYTES.get() as u64 }
    }
}

/// The agent's settings.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// The name of the Node object.
    pub node_name: String,
    /// The node's addresses, the primary first.
    pub host_addresses: Vec<IpAddr>,
    /// Path of the shim executable, which supervises one pod's containers.
    pub shim: PathBuf,
    /// Parent of the pod directories that are lost on reboot: sockets, exit records, tmpfs volumes.
    pub run_dir: PathBuf,
    /// Parent of the persistent pod directories: records, volumes, writable container layers.
    pub state_dir: PathBuf,
    /// Directory for CSI driver registration and PVC mounts. Driver manifests expect the kubelet's path.
    pub kubelet_dir: PathBuf,
    /// The directories of CDI spec files, in order of rising priority.
    pub cdi_dirs: Vec<PathBuf>,
    /// The extended resources of the machine config, with the devices that are present at startup.
    pub device_resources: Vec<DeviceResource>,
    /// The data disks of the machine config.
    pub data_disks: DataDisks,
    /// The parent directory of the pods' log directories.
    pub log_dir: PathBuf,
    /// Where cgroup2 is mounted.
    pub cgroup_root: PathBuf,
    /// The parent cgroup of all pods, as an absolute path within the cgroup2 mount.
    pub cgroup_parent: String,
    /// The addresses of the cluster's DNS.
    pub cluster_dns: Vec<IpAddr>,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// The node's own resolver configuration.
    pub resolv_conf: PathBuf,
    /// Resources reserved for the system.
    pub reserved: Reserved,
    /// Maximum number of pods on this node.
    pub pods_max: u32,
    /// Maximum number of processes and threads in one pod. `None` selects the default.
    pub pod_pids_max: Option<u64>,
    /// Maximum concurrent container and sandbox starts. Starts are CPU- and disk-bound, so more concurrency only slows
    /// each one.
    pub max_concurrent_starts: usize,
    /// Maximum concurrent image pulls.
    pub max_concurrent_pulls: usize,
    /// Maximum time that a terminating pod waits for all nodes to stop sending it new connections.
    pub drain_timeout: Duration,
}

impl AgentConfig {
    /// The configuration used in the production image.
    #[must_use]
    pub fn production(
        node_name: String,
        host_addresses: Vec<IpAddr>,
        cluster_dns: Vec<IpAddr>,
    ) -> Self {
        Self {
            node_name,
            host_addresses,
            shim: PathBuf::from("/shim"),
            run_dir: PathBuf::from("/run/podium/pods"),
            state_dir: PathBuf::from("/var/lib/podium/pods"),
            kubelet_dir: PathBuf::from("/var/lib/kubelet"),
            cdi_dirs: vec![PathBuf::from("/etc/cdi"), PathBuf::from("/var/run/cdi")],
            device_resources: Vec::new(),
            data_disks: DataDisks::default(),
            log_dir: PathBuf::from("/var/log/pods"),
            cgroup_root: PathBuf::from("/sys/fs/cgroup"),
            cgroup_parent: "/kubepods".to_owned(),
            cluster_dns,
            cluster_domain: "cluster.local".to_owned(),
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            reserved: Reserved::default(),
            pods_max: sizing::PODS.get() as u32,
            pod_pids_max: None,
            max_concurrent_starts: sizing::CONTAINER_STARTS.get(),
            max_concurrent_pulls: sizing::IMAGE_PULLS.get(),
            drain_timeout: WITHDRAW_LIMIT,
        }
    }

    /// The runtime directory of a pod's shim.
    #[must_use]
    pub fn shim_dir(&self, uid: &str) -> PathBuf {
        self.run_dir.join(uid)
    }

    /// The pod's directory that persists across reboots.
    #[must_use]
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.state_dir.join(uid)
    }

    /// The pod's log directory.
    #[must_use]
    pub fn pod_log_dir(&self, namespace: &str, name: &str, uid: &str) -> PathBuf {
        self.log_dir.join(format!("{namespace}_{name}_{uid}"))
    }

    /// The directory that retains the logs of deleted pods. It is next to the log directory, on the same disk.
    #[must_use]
    pub fn kept_log_dir(&self) -> PathBuf {
        self.log_dir.with_extension("deleted")
    }

    /// A pod's cgroup in the shim's format: an absolute path within the cgroup2 mount.
    #[must_use]
    pub fn pod_cgroup(&self, uid: &str) -> String {
        format!("{}/pod{uid}", self.cgroup_parent)
    }

    /// The file system path of a pod's cgroup.
    #[must_use]
    pub fn pod_cgroup_path(&self, uid: &str) -> PathBuf {
        self.cgroup_root
            .join(Path::new(&self.pod_cgroup(uid)).strip_prefix("/").unwrap_or(Path::new(uid)))
    }
}
