//! Kernel parameters, as sysctl(8) sets them.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use podium_limits::MachineSize;
use podium_limits::sizing::CONNTRACK_ENTRIES;

const FOLDER: &str = "/proc/sys";
/// Unlike the other `net` parameters, this one applies to the whole kernel.
const BPF_JIT_HARDEN: &str = "net/core/bpf_jit_harden";

/// A path under `/proc/sys` and its value.
struct Sysctl(&'static str, &'static str);

const SYSCTLS: &[Sysctl] = &[
    // Until the boot enables autoloading, a request for a module fails at once instead of after a fork.
    Sysctl("kernel/modprobe", "\n"),
    // Reboot after a kernel panic or oops.
    Sysctl("kernel/panic", "10"),
    Sysctl("kernel/panic_on_oops", "1"),
    // The Kernel Self Protection Project's recommendations, where Debian's defaults differ. User namespaces stay
    // available to pods.
    Sysctl("dev/tty/ldisc_autoload", "0"),
    Sysctl("dev/tty/legacy_tiocsti", "0"),
    Sysctl("fs/protected_fifos", "2"),
    Sysctl("fs/protected_regular", "2"),
    // gVisor traces its own children, which the recommended level 2 forbids.
    Sysctl("kernel/yama/ptrace_scope", "1"),
    Sysctl(BPF_JIT_HARDEN, "2"),
    Sysctl("kernel/kptr_restrict", "2"),
    Sysctl("kernel/dmesg_restrict", "1"),
    Sysctl("kernel/pid_max", "4194304"),
    Sysctl("kernel/keys/root_maxkeys", "1000000"),
    Sysctl("kernel/keys/root_maxbytes", "25000000"),
    // Open files are charged to cgroups. With a global limit, one pod could exhaust it for all.
    Sysctl("fs/file-max", "9223372036854775807"),
    // Pods reserve more than they use, and are limited by their cgroups.
    Sysctl("vm/overcommit_memory", "1"),
    Sysctl("vm/panic_on_oom", "0"),
    Sysctl("vm/max_map_count", "262144"),
    Sysctl("fs/inotify/max_user_instances", "8192"),
    Sysctl("fs/inotify/max_user_watches", "524288"),
    Sysctl("fs/protected_hardlinks", "1"),
    Sysctl("fs/protected_symlinks", "1"),
    Sysctl("net/core/somaxconn", "4096"),
    // A node is a router for its pods.
    Sysctl("net/ipv4/ip_forward", "1"),
    Sysctl("net/ipv6/conf/all/forwarding", "1"),
    // Routing may be asymmetric, so strict reverse path filtering would drop pod traffic.
    Sysctl("net/ipv4/conf/all/rp_filter", "0"),
    Sysctl("net/ipv4/conf/default/rp_filter", "0"),
    // Keeps the machine's own connections working across a path MTU black hole, so that it can report the problem to
    // the cluster.
    Sysctl("net/ipv4/tcp_mtu_probing", "1"),
    // Pods may ping.
    Sysctl("net/ipv4/ping_group_range", "0 2147483647"),
];

/// Result of applying the default sysctls.
#[derive(Debug)]
pub(crate) struct ApplyResult {
    /// Number of parameters set.
    pub(crate) set: usize,
    /// Parameters that this kernel lacks, which were skipped.
    pub(crate) missing: Vec<&'static str>,
}

/// Sets the built-in sysctls. Returns how many were set, and the names of those that could not be.
pub(crate) fn apply() -> ApplyResult {
    // On a shared kernel, only the parameters of the network namespace belong to the machine.
    let is_native = podium_init::native::is_native();
    let applicable = SYSCTLS.iter().filter(|Sysctl(name, _)| {
        !is_native || name.starts_with("net/") && *name != BPF_JIT_HARDEN
    });
    let mut missing: Vec<&str> = applicable
        .clone()
        .filter(|Sysctl(name, value)| fs::write(Path::new(FOLDER).join(name), value).is_err())
        .map(|Sysctl(name, _)| *name)
        .collect();
    let set = applicable.count().saturating_sub(missing.len());
    if is_native && set_conntrack_timeouts().is_err() {
        missing.push("net/netfilter");
    }
    ApplyResult { set, missing }
}

fn conntrack_path(name: &str) -> String {
    format!("{FOLDER}/net/netfilter/nf_conntrack_{name}")
}

/// Gives connection tracking kube-proxy's size and timeouts. Its module must be loaded.
pub(crate) fn size_conntrack() -> io::Result<()> {
    let entries = CONNTRACK_ENTRIES.on(MachineSize::detect()?);
    for (name, desired) in [("max", entries), ("buckets", entries / 4)] {
        let default: usize =
            fs::read_to_string(conntrack_path(name))?.trim().parse().map_err(io::Error::other)?;
        if default < desired {
            fs::write(conntrack_path(name), desired.to_string())?;
        }
    }
    set_conntrack_timeouts()
}

/// Unlike the size, the timeouts belong to the network namespace.
fn set_conntrack_timeouts() -> io::Result<()> {
    fs::write(conntrack_path("tcp_timeout_established"), "86400")?;
    fs::write(conntrack_path("tcp_timeout_close_wait"), "3600")
}

/// Returns true if the kernel has the parameter at this relative path.
pub(crate) fn exists(name: &str) -> bool {
    Path::new(FOLDER).join(name).is_file()
}

/// sysctls overridden by the machine config, with their original values.
#[derive(Debug, Default)]
pub(crate) struct SysctlOverrides(BTreeMap<String, String>);

impl SysctlOverrides {
    /// Applies the given sysctls and restores those no longer listed. Returns an error for each that the kernel
    /// rejects.
    pub(crate) fn set(&mut self, desired: &BTreeMap<String, String>) -> Vec<String> {
        let file = |name: &str| Path::new(FOLDER).join(name);
        let original_values = &mut self.0;
        for (name, original) in
            original_values.extract_if(.., |name, _| !desired.contains_key(name))
        {
            let _ = fs::write(file(&name), original);
        }
        let mut refused = Vec::new();
        for (name, value) in desired {
            let result = fs::read_to_string(file(name)).and_then(|original| {
                original_values.entry(name.clone()).or_insert(original);
                fs::write(file(name), format!("{value}\n"))
            });
            if let Err(error) = result {
                refused.push(format!("machine.sysctls.{}: {error}", name.replace('/', ".")));
            }
        }
        refused
    }
}
