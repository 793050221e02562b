//! The files that a pod's containers share in `/etc`: `hostname`, `hosts` and `resolv.conf`.
//!
//! They are bind-mounted, so they must be written in place, and a running container would see them empty meanwhile.
//! They are therefore written only for a new sandbox or a new address, and not when a restarted agent adopts a pod.
//! That also keeps the pod's own edits.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use super::PodRuntime;
use crate::{container, dns};

#[derive(Debug, thiserror::Error)]
pub(crate) enum EtcFileError {
    #[error("cannot read the node's {path}: {source}")]
    ReadNodeResolver { path: PathBuf, source: io::Error },
    #[error("cannot write the pod's /etc/{name}: {source}")]
    Write { name: &'static str, source: io::Error },
}

impl PodRuntime {
    /// Writes all three files. No container of the pod may be running.
    pub(super) fn write_etc_files(&self) -> Result<(), EtcFileError> {
        let (config, pod) = (&self.host.config, self.pod());
        let node_resolver = match fs::read_to_string(&config.resolv_conf) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(source) => {
                let path = config.resolv_conf.clone();
                return Err(EtcFileError::ReadNodeResolver { path, source });
            }
        };
        let resolver =
            dns::resolv_conf(&pod, &config.cluster_dns, &config.cluster_domain, &node_resolver);
        self.write_etc_file("resolv.conf", &resolver)?;
        let hostname = dns::hostname(&pod, &config.cluster_domain);
        self.write_etc_file("hostname", &format!("{hostname}\n"))?;
        let addresses = self.with_state(|state| state.running.addresses.clone());
        self.write_hosts(&addresses)
    }

    pub(super) fn write_hosts(&self, addresses: &[IpAddr]) -> Result<(), EtcFileError> {
        let node_addresses = self.host.addresses.borrow().clone();
        let hosts =
            dns::hosts(&self.pod(), addresses, &node_addresses, &self.host.config.cluster_domain);
        self.write_etc_file("hosts", &hosts)
    }

    fn write_etc_file(&self, name: &'static str, content: &str) -> Result<(), EtcFileError> {
        let directory = container::etc_dir(&self.host.config, &self.name.uid);
        fs::create_dir_all(&directory)
            .and_then(|()| fs::write(directory.join(name), content))
            .map_err(|source| EtcFileError::Write { name, source })
    }
}
