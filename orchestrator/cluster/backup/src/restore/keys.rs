//! Which keys of a store are the cluster's, and which say something of the machines that it happens to run on.

use podium_types::ObjectKey;
use podium_types::kinds::podium::backup_plan::RESTORE_KEY;

/// To whom a key belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyScope {
    /// The new cluster's stay, and those of the backup are left out.
    Machines,
    /// Authorities, keys, and marks of what has happened once: exchanged all at once, at the end.
    Identity,
    /// The new cluster's go, and those of the backup come.
    Objects,
}

/// Keys that begin so are the machines'.
const OF_MACHINES: [&str; 18] = [
    RESTORE_KEY,
    "/store/",
    "/claims/pod-cidr/",
    "/claims/pod-network",
    "/joining/founded",
    "/registry/certificates.k8s.io/clustertrustbundles/_/kubernetes.io:kube-apiserver-serving:podium",
    "/registry/certificates.k8s.io/podcertificaterequests/",
    "/registry/coordination.k8s.io/leases/kube-node-lease/",
    "/registry/coordination.k8s.io/leases/kube-system/podium-leader",
    "/registry/core/nodes/",
    "/registry/podium.dev/clusterupgrades/",
    "/registry/podium.dev/jointokens/",
    "/registry/podium.dev/machines/",
    "/registry/podium.dev/podrosters/",
    "/registry/resource.k8s.io/resourceslices/",
    "/registry/storage.k8s.io/csinodes/",
    "/registry/storage.k8s.io/csistoragecapacities/",
    "/registry/storage.k8s.io/volumeattachments/",
];

/// See [`KeyScope`].
#[must_use]
pub fn belongs(key: &str) -> KeyScope {
    match key {
        _ if OF_MACHINES.iter().any(|prefix| key.starts_with(prefix)) => KeyScope::Machines,
        _ if key.starts_with("/podium/") => KeyScope::Identity,
        _ => KeyScope::Objects,
    }
}

/// Whether a cluster with this key is in use: it has something to run or to keep that no new one has.
#[must_use]
pub fn shows_use(key: &str) -> bool {
    let Some(object) = ObjectKey::parse(key).filter(|_| belongs(key) == KeyScope::Objects) else {
        return false;
    };
    let is_standard = |namespace: &str| podium_types::namespace::ALL.contains(&namespace);
    match (&*object.resource.resource, object.name.as_str()) {
        ("namespaces", name) => !is_standard(name),
        (
            "allotments" | "backupplans" | "people" | "persistentvolumes" | "replicatedvolumes",
            _,
        )
        | ("cronjobs" | "daemonsets" | "deployments" | "jobs" | "statefulsets", _)
        | ("persistentvolumeclaims" | "pods" | "secrets", _) => true,
        ("events", _)
        | ("serviceaccounts", "default")
        | ("configmaps", "kube-root-ca.crt")
        | ("services" | "endpoints" | "endpointslices", "kubernetes") => false,
        _ => object.namespace == podium_types::namespace::DEFAULT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_with_anything_of_its_users_is_in_use() {
        let used = |key: &str| shows_use(&format!("/registry/{key}"));
        for key in [
            "core/namespaces/_/shop",
            "core/configmaps/default/settings",
            "core/secrets/kube-system/s3",
            "core/pods/kube-system/a",
            "podium.dev/allotments/_/pvc-1",
            "example.org/fish/default/a",
        ] {
            assert!(used(key), "{key}");
        }
        for key in [
            "core/namespaces/_/default",
            "core/nodes/_/n1",
            "core/events/default/n1.1",
            "core/services/default/kubernetes",
            "core/configmaps/default/kube-root-ca.crt",
            "storage.k8s.io/storageclasses/_/local",
        ] {
            assert!(!used(key), "{key}");
        }
    }
}
