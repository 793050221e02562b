//! The files on this computer that a rotation rewrites, locked against other rotations.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use podium_client::credentials::{Credentials, compute_fingerprint};
use podium_client::https::cluster_authority;

use super::key_status::KeyStatus;
use crate::connect::{Api, ClusterArgs};
use crate::progress;

pub(super) struct CredentialFiles {
    pub(super) kubeconfigs: Vec<PathBuf>,
    /// The selected credentials directory, and those of the kubeconfigs. A local cluster regenerates its kubeconfig from
    /// the key beside it.
    directories: BTreeSet<PathBuf>,
    /// Locks on the directories, because the files are replaced. They end with the process.
    _locks: Vec<File>,
}

impl CredentialFiles {
    /// Waits for the locks on the files' directories. Also returns a client with the credentials that the files then
    /// have.
    pub(super) fn lock(dir: &Path, cluster: &ClusterArgs) -> anyhow::Result<(Self, Api)> {
        let directory = cluster.folder(dir, &cluster.api(dir)?.context().name);
        let kubeconfigs = cluster.kubeconfigs(dir);
        let key_file = directory.join("admin.key");
        let existing =
            kubeconfigs.iter().chain([&key_file]).filter_map(|file| file.canonicalize().ok());
        let parents: BTreeSet<PathBuf> =
            existing.filter_map(|file| file.parent().map(Path::to_owned)).collect();
        let mut locks = Vec::new();
        for parent in &parents {
            let lock = || File::open(parent).and_then(|file| file.lock().map(|()| file));
            match progress::during("waiting for another key rotation", lock) {
                Ok(lock) => locks.push(lock),
                // NFS cannot lock a directory.
                Err(error) => progress::note(format!(
                    "podium: warning: cannot lock {} ({error}); run no other rotation meanwhile",
                    parent.display()
                )),
            }
        }
        let mut directories = parents;
        directories.extend(directory.canonicalize());
        Ok((Self { kubeconfigs, directories, _locks: locks }, cluster.api(dir)?))
    }

    /// Opens the credentials directories of this cluster: those with one of its admin keys, and those that have missed a
    /// rotation but have its token.
    pub(super) fn open_credentials(&self, api: &Api, keys: &KeyStatus) -> Vec<Credentials> {
        let is_of_cluster = |credentials: &Credentials| {
            let has_token = |address| cluster_authority(address, credentials.token()).is_ok();
            credentials.key_pem().is_ok_and(|pem| is_admin_key(keys, &pem))
                || api.addresses().any(has_token)
        };
        let all = self.directories.iter().filter_map(|directory| Credentials::open(directory).ok());
        all.filter(is_of_cluster).collect()
    }
}

pub(super) fn is_admin_key(keys: &KeyStatus, key_pem: &str) -> bool {
    compute_fingerprint(key_pem)
        .is_some_and(|fingerprint| keys.administrators.contains(&fingerprint))
}
