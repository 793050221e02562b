//! The admin keys and cluster tokens for a direct connection to a machine, which needs no API server.
//!
//! The cluster is selected as for other commands, with one addition. A cluster that has never formed is in no
//! kubeconfig, so without any selection, the only cluster that `podium cluster new` has created is used.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use podium_client::credentials::Credentials;
use podium_client::exit::ExitReason;
use podium_client::kubeconfig;
use podium_peer::NodeKey;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;

use super::ClusterArgs;
use crate::rig;

/// The config that `podium cluster new` writes for the first machines.
const CONFIG_FILE: &str = "machine.yaml";
/// A machine that was off during a rotation knows only the previous key.
const KEY_FILES: [&str; 2] = ["admin.key", "admin.key.old"];

/// The keys that a machine may accept, and the tokens that it may prove.
#[derive(Debug, Default)]
pub(crate) struct AdminCredentials {
    pub(crate) keys: Vec<NodeKey>,
    pub(crate) tokens: Vec<Vec<u8>>,
    /// The files and kubeconfig contexts that the keys are from.
    sources: Vec<String>,
}

impl AdminCredentials {
    /// Loads the credentials of the selected cluster, and those in the directory of `config_file`.
    pub(crate) fn find(
        dir: &Path,
        cluster: &ClusterArgs,
        config_file: Option<&Path>,
    ) -> anyhow::Result<Self> {
        let mut credentials = Self::default();
        credentials.add_selected(dir, cluster)?;
        if let Some(directory) = config_file.and_then(Path::parent) {
            credentials.add_directory(directory)?;
        }
        Ok(credentials)
    }

    /// Describes the keys that a machine has refused, for an error message.
    pub(crate) fn describe_refused(&self) -> String {
        if self.sources.is_empty() {
            return "no admin key was found".to_owned();
        }
        format!("it refuses the key in {}", self.sources.join(" and in "))
    }

    fn add_selected(&mut self, dir: &Path, cluster: &ClusterArgs) -> anyhow::Result<()> {
        let is_implicit = !cluster.has_selection();
        if is_implicit
            && kubeconfig::named_files().is_empty()
            && let [only] = list_created(dir).as_slice()
        {
            return self.add_directory(only);
        }
        if !cluster.is_by_kubeconfig(dir) {
            return self.add_directory(&cluster.secrets.folder(dir));
        }
        let context = match cluster.read_context() {
            Ok(context) => context,
            // The user may have no kubeconfig at all.
            Err(_) if is_implicit => return Ok(()),
            Err(error) => return Err(error),
        };
        // The key of another kind of cluster or user need not be in the format of an admin key.
        let key =
            kubeconfig::pem(&context.user, "client-key")?.and_then(|pem| parse_key(&pem).ok());
        if let Some(key) = key {
            self.add_key(key, format!("the kubeconfig of {}", context.name));
        }
        self.add_directory(&cluster.folder(dir, &context.name))
    }

    fn add_directory(&mut self, directory: &Path) -> anyhow::Result<()> {
        for file in KEY_FILES.map(|name| directory.join(name)).iter().filter(|file| file.exists()) {
            let source = file.display().to_string();
            let pem = std::fs::read_to_string(file).with_context(|| source.clone())?;
            let key = parse_key(&pem).with_context(|| source.clone())?;
            self.add_key(key, source);
        }
        // Without a token, the machine is authenticated by its fingerprint.
        if let Ok(credentials) = Credentials::open(directory) {
            self.tokens.push(credentials.token().to_vec());
            self.tokens.extend(credentials.read_next_token()?);
        }
        Ok(())
    }

    fn add_key(&mut self, key: NodeKey, source: String) {
        if self.keys.iter().all(|known| known.fingerprint() != key.fingerprint()) {
            self.keys.push(key);
            self.sources.push(source);
        }
    }
}

impl ClusterArgs {
    /// Returns the config that `podium cluster new` has written for the selected cluster, or for the only one.
    pub(crate) fn find_machine_config(&self, dir: &Path) -> anyhow::Result<PathBuf> {
        if self.has_selection() {
            let directory = match self.is_by_kubeconfig(dir) {
                true => self.folder(dir, &self.read_context()?.name),
                false => self.secrets.folder(dir),
            };
            return Ok(directory.join(CONFIG_FILE));
        }
        let clusters = dir.join("clusters");
        let problem = match list_created(dir).as_slice() {
            [only] => return Ok(only.join(CONFIG_FILE)),
            [] => format!(
                "{} has no machine config: run `podium cluster new` first, or pass --file",
                clusters.display()
            ),
            several => format!(
                "{} has the configs of {} clusters: pass --name or --file",
                clusters.display(),
                several.len()
            ),
        };
        Err(ExitReason::Usage.because(problem))
    }

    /// Whether the command line names a cluster.
    fn has_selection(&self) -> bool {
        let is_by_directory = self.secrets.name.is_some() || self.secrets.credentials.is_some();
        is_by_directory || self.kubeconfig.is_some() || self.context.is_some()
    }
}

/// Lists the directories that `podium cluster new` has created. Those of local clusters have a config too.
fn list_created(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir.join("clusters")).into_iter().flatten().flatten();
    let remote =
        entries.filter(|entry| rig::find(dir, &entry.file_name().to_string_lossy()).is_none());
    remote.map(|entry| entry.path()).filter(|path| path.join(CONFIG_FILE).exists()).collect()
}

fn parse_key(pem: &str) -> anyhow::Result<NodeKey> {
    let der = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes());
    let der = der.context("not a private key in PKCS#8 PEM format")?;
    Ok(NodeKey::from_pkcs8(der.secret_pkcs8_der())?)
}
