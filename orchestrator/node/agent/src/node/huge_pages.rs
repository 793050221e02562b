//! Huge pages: the node's pools, and the hugetlb limits of pods and containers.

use std::path::Path;
use std::{fs, io};

use podium_types::k8s::api::core::v1::Pod;
use podium_types::object::list_at;
use podium_types::requirements::RequirementKind::Limits;
use podium_types::requirements::{ResourceAmounts, huge_page_bytes};

/// Each page size has a resource name, a name in cgroup files, and a size in KiB. Only arm64 has the last two.
const SIZES: [(&str, &str, u64); 4] = [
    ("hugepages-2Mi", "2MB", 2 << 10),
    ("hugepages-1Gi", "1GB", 1 << 20),
    ("hugepages-64Ki", "64KB", 64),
    ("hugepages-32Mi", "32MB", 32 << 10),
];

/// An `emptyDir` medium that does not select exactly one of the page sizes that the pod requests.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PageSizeError {
    #[error("emptyDir medium {medium}: the pod requests no such huge pages")]
    NotRequested { medium: String },
    #[error(
        "emptyDir medium {medium}: the pod requests several page sizes; name one, as in HugePages-2Mi"
    )]
    Ambiguous { medium: String },
}

/// The bytes that the kernel has reserved for each of [`SIZES`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HugePages([u64; SIZES.len()]);

impl HugePages {
    /// Reads the pools. A node without the hugetlb controller offers none, because it could not enforce limits.
    pub(crate) fn observe(cgroup_root: &Path) -> Self {
        let controllers = fs::read_to_string(cgroup_root.join("cgroup.controllers"));
        if !controllers.is_ok_and(|controllers| controllers.contains("hugetlb")) {
            return Self::default();
        }
        Self(SIZES.map(|(_, _, kibibytes)| {
            let path = format!("/sys/kernel/mm/hugepages/hugepages-{kibibytes}kB/nr_hugepages");
            // A kernel without this page size has no such file, and no such pages.
            let pages: u64 =
                fs::read_to_string(path).unwrap_or_default().trim().parse().unwrap_or(0);
            pages.saturating_mul(kibibytes << 10)
        }))
    }

    pub(crate) fn total_bytes(self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns the resource name, cgroup name and bytes of each pool that is not empty.
    pub(crate) fn pools(self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        let pools = SIZES.into_iter().zip(self.0).filter(|(_, bytes)| *bytes > 0);
        pools.map(|((resource, name, _), bytes)| (resource, name, bytes))
    }

    /// Limits the cgroup of a created container, and its pod's. A container gets no pages unless it or the pod has a
    /// limit.
    pub(crate) fn limit(
        self,
        root: &Path,
        group: &Path,
        pod: &Pod,
        container: &str,
    ) -> io::Result<()> {
        if self.total_bytes() == 0 {
            return Ok(());
        }
        let parents: Vec<_> =
            group.ancestors().skip(1).filter(|parent| parent.starts_with(root)).collect();
        for parent in parents.iter().rev() {
            fs::write(parent.join("cgroup.subtree_control"), "+hugetlb")?;
        }
        let spec = podium_types::to_value(&pod.spec).unwrap_or_default();
        // The container's limits override the pod-level ones.
        let mut container_limits = Limits.of_container(&spec);
        for field in ["initContainers", "containers"] {
            for entry in list_at(&spec, &[field]).iter().filter(|entry| entry["name"] == container)
            {
                container_limits.extend(Limits.of_container(entry));
            }
        }
        let pod_limits = Limits.of_pod(&spec);
        self.write(group, &container_limits)?;
        match group.parent() {
            Some(pod_group) => self.write(pod_group, &pod_limits),
            None => Ok(()),
        }
    }

    fn write(self, group: &Path, limits: &ResourceAmounts) -> io::Result<()> {
        for (resource, name, _) in self.pools() {
            let bytes = limits.get(resource).map_or(0, |limit| limit.value());
            // With a limit on reservations, mmap(2) fails instead of the process getting SIGBUS later.
            for file in ["max", "rsvd.max"] {
                fs::write(group.join(format!("hugetlb.{name}.{file}")), bytes.to_string())?;
            }
        }
        Ok(())
    }
}

/// Returns the page size in bytes for an `emptyDir` with the medium `HugePages` or `HugePages-<size>`.
pub(crate) fn page_size(pod: &Pod, medium: &str) -> Result<i64, PageSizeError> {
    let requests = podium_pod_lifecycle::resources::pod_requests(pod);
    let named = huge_page_bytes(&medium.replacen("HugePages", "hugepages", 1));
    let sizes = requests.iter().filter_map(|(name, _)| huge_page_bytes(name));
    match sizes.filter(|size| medium == "HugePages" || named == Some(*size)).collect::<Vec<_>>()[..]
    {
        [size] => Ok(size),
        [] => Err(PageSizeError::NotRequested { medium: medium.to_owned() }),
        _ => Err(PageSizeError::Ambiguous { medium: medium.to_owned() }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod() -> Pod {
        let pages = json!({"hugepages-2Mi": "4Mi"});
        let containers = json!([{"name": "a", "resources": {"limits": pages, "requests": pages}}, {"name": "b"}]);
        serde_json::from_value(json!({"spec": {"containers": containers}})).expect("a pod")
    }

    #[test]
    fn container_gets_only_the_huge_pages_that_it_requests() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        for (container, expected) in [("a", "4194304"), ("b", "0")] {
            let group = root.path().join("pod").join(container);
            fs::create_dir_all(&group)?;
            HugePages([8 << 20, 0, 0, 0]).limit(root.path(), &group, &pod(), container)?;
            assert_eq!(fs::read_to_string(group.join("hugetlb.2MB.rsvd.max"))?, expected);
            assert_eq!(fs::read_to_string(group.join("../hugetlb.2MB.max"))?, "4194304");
        }
        Ok(())
    }

    #[test]
    fn huge_page_volume_needs_a_requested_size() {
        assert_eq!(page_size(&pod(), "HugePages"), Ok(2 << 20));
        assert_eq!(page_size(&pod(), "HugePages-2Mi"), Ok(2 << 20));
        assert!(page_size(&pod(), "HugePages-1Gi").is_err());
        assert!(page_size(&Pod::default(), "HugePages").is_err());
    }
}
