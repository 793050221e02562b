//! Selection of the machines that may bootstrap a local cluster, so that they never form two clusters.

use anyhow::ensure;

use super::ClusterOptions;

impl ClusterOptions {
    /// Makes enough machines join-only that the rest cannot form more than one cluster.
    ///
    /// # Errors
    /// More machines are expected than can take part in forming it.
    pub fn with_single_cluster(self) -> anyhow::Result<Self> {
        let mut founders: Vec<_> =
            (0..self.machines).filter(|index| !self.topology.is_behind_nat(*index)).collect();
        let expected = self.expected() as usize;
        let available = founders.len();
        ensure!(available > 0, "--nat: at least one machine must not be behind NAT");
        let has_disk = |index: &u16| self.layout.machine(*index).join("disk.raw").exists();
        if self.layout.kubeconfig().exists() && founders.iter().any(has_disk) {
            // The cluster exists, and added machines may find each other before they find it.
            founders.retain(has_disk);
        } else {
            ensure!(
                expected <= available,
                "--expect is {expected}, but only {available} machine(s) can form the cluster: lower it or raise --nodes"
            );
        }
        // Any two groups of `expected` among so many share a machine, and a machine accepts only one group.
        founders.truncate((2 * expected).saturating_sub(1));
        let join_only = (0..self.machines).filter(|index| !founders.contains(index)).collect();
        Ok(Self { join_only, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Layout;
    use crate::topology::Subnet;

    #[test]
    fn initial_voters_are_too_few_for_two_clusters() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let layout = Layout::new(directory.path(), "demo")?;
        let join_only = |machines, expect, nat: &[u16]| {
            let mut options = ClusterOptions {
                machines,
                expect,
                ..ClusterOptions::new(layout.clone(), "".into())
            };
            options.topology.subnets.push(Subnet { machines: nat.to_vec(), nat: true });
            options.with_single_cluster().map(|it| it.join_only)
        };
        assert_eq!(join_only(2, Some(1), &[])?, [1]);
        assert_eq!(join_only(3, Some(1), &[0])?, [0, 2]);
        assert_eq!(join_only(4, Some(2), &[])?, [3]);
        assert_eq!(join_only(7, None, &[])?, [5, 6]);
        for machines in 1..=5 {
            assert!(join_only(machines, None, &[])?.is_empty());
        }
        assert!(join_only(2, Some(3), &[]).is_err());
        assert!(join_only(3, Some(3), &[2]).is_err());
        assert!(join_only(1, None, &[0]).is_err());

        std::fs::create_dir_all(layout.machine(0))?;
        std::fs::write(layout.machine(0).join("disk.raw"), "")?;
        std::fs::write(layout.kubeconfig(), "")?;
        assert_eq!(join_only(4, None, &[])?, [1, 2, 3], "machines added to a cluster of one");
        Ok(())
    }
}
