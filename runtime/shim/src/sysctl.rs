//! Applies a pod's `securityContext.sysctls`.

use std::fs;
use std::path::Path;

use podium_shim_protocol::PodConfig;

use crate::native;
use crate::pod::SetUpError;

/// The point in pod setup at which a sysctl is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// When the pod's namespaces are created.
    Namespaces,
    /// Before the first container is created. The agent has added the pod's network interface by then.
    Interfaces,
}

/// Sets the sysctls of one stage. Rejects every sysctl that would affect the node.
pub(crate) fn apply(config: &PodConfig, stage: Stage) -> Result<(), SetUpError> {
    let root = if native::is_native() { native::SYSCTLS } else { "/proc/sys" };
    for (name, value) in &config.sysctls {
        let path = path_of(name);
        if stage_of(config, &path).ok_or_else(|| SetUpError::Sysctl(name.clone()))? == stage {
            fs::write(Path::new(root).join(path), value).map_err(|source| SetUpError::Io {
                action: format!("set sysctl {name} to {value:?}"),
                source,
            })?;
        }
    }
    Ok(())
}

/// Converts a sysctl name to its path below `/proc/sys`. If the first separator is a dot, dots and slashes swap roles
/// (sysctl.d(5)).
fn path_of(name: &str) -> String {
    if name.matches(['.', '/']).next() == Some("/") {
        return name.to_owned();
    }
    name.split('.').map(|part| part.replace('/', ".")).collect::<Vec<_>>().join("/")
}

/// Returns the stage at which to set a sysctl. `None` unless it belongs to a namespace that the pod does not share with
/// the node.
fn stage_of(config: &PodConfig, path: &str) -> Option<Stage> {
    let parts: Vec<&str> = path.split('/').collect();
    if parts.iter().any(|part| matches!(*part, "" | "." | "..")) {
        return None;
    }
    let (shared, stage) = match parts[..] {
        ["net", _, "conf" | "neigh", ..] => (config.host_network, Stage::Interfaces),
        ["net", _, ..] | ["kernel", "domainname"] => (config.host_network, Stage::Namespaces),
        ["kernel", "sem"] | ["fs", "mqueue", _] => (config.host_ipc, Stage::Namespaces),
        ["kernel", name] if name.starts_with("shm") || name.starts_with("msg") => {
            (config.host_ipc, Stage::Namespaces)
        }
        ["user", _] => (config.first_host_id.is_none(), Stage::Namespaces),
        _ => return None,
    };
    (!shared).then_some(stage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysctl_names_use_dots_or_slashes() {
        for name in ["net.ipv4.conf.eth0/100.rp_filter", "net/ipv4/conf/eth0.100/rp_filter"] {
            assert_eq!(path_of(name), "net/ipv4/conf/eth0.100/rp_filter");
        }
    }

    #[test]
    fn sysctls_that_would_affect_the_node_are_rejected() {
        let host = PodConfig { host_network: true, host_ipc: true, ..PodConfig::default() };
        for (name, stage) in [
            ("net.core.somaxconn", Some(Stage::Namespaces)),
            ("net.ipv4.conf.eth0.rp_filter", Some(Stage::Interfaces)),
            ("kernel/shm_rmid_forced", Some(Stage::Namespaces)),
            ("kernel.domainname", Some(Stage::Namespaces)),
            ("fs.mqueue.msg_max", Some(Stage::Namespaces)),
            ("kernel.core_pattern", None),
            ("vm/swappiness", None),
            ("user.max_user_namespaces", None),
            ("net..ipv4", None),
            ("net/../kernel/core_pattern", None),
            ("net.//.kernel.core_pattern", None),
            ("net.ipv4/../../kernel.core_pattern", None),
        ] {
            assert_eq!(stage_of(&PodConfig::default(), &path_of(name)), stage, "{name}");
            assert_eq!(stage_of(&host, &path_of(name)), None, "{name}");
        }
    }
}
