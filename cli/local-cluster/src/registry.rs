//! Local container registry: Debian's docker-registry with TLS from a private CA, preloaded with the images that
//! examples and tests use. Machines use it as a registry mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_client::https::HttpsClient;
use podium_init::config::document;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};

use crate::debian;
use crate::process::Child;

pub mod archive;
pub mod content;
pub mod packages;
pub mod signature;

/// The port on the gateway by which the machines reach the registry.
pub const GATEWAY_PORT: u16 = 5000;
/// Upstream registries that the local registry always mirrors.
const MIRRORED: [&str; 3] = ["docker.io", "k8s.gcr.io", "registry.k8s.io"];
const START_DEADLINE: Duration = Duration::from_secs(30);

/// A running registry.
#[derive(Debug)]
pub struct Registry {
    cache: PathBuf,
    folder: PathBuf,
    gateway: Ipv4Addr,
    address: SocketAddr,
    ca_pem: String,
    process: Option<Child>,
    /// Additional mirrored registries.
    hosts: BTreeSet<String>,
    /// The htpasswd file, if authentication is required.
    users: Option<PathBuf>,
}

impl Registry {
    /// Starts a registry with its certificates and data in `folder`, and pushes the default images. Packages are cached
    /// in `cache`. The certificate is valid for `gateway`.
    pub fn start(cache: &Path, folder: &Path, gateway: Ipv4Addr) -> anyhow::Result<Self> {
        let registry = Self::open(cache, folder, gateway, None)?;
        registry.push_default_images()?;
        Ok(registry)
    }

    /// Starts a registry that serves the existing data in `folder`, only to the users in an `htpasswd -B` file.
    pub fn start_private(
        cache: &Path,
        folder: &Path,
        gateway: Ipv4Addr,
        users: &Path,
    ) -> anyhow::Result<Self> {
        Self::open(cache, folder, gateway, Some(users.to_owned()))
    }

    fn open(
        cache: &Path,
        folder: &Path,
        gateway: Ipv4Addr,
        users: Option<PathBuf>,
    ) -> anyhow::Result<Self> {
        std::fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
        let ca_pem = authority(folder, gateway)?;
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let mut registry = Self {
            cache: cache.to_owned(),
            folder: folder.to_owned(),
            gateway,
            address,
            ca_pem,
            process: None,
            hosts: MIRRORED.map(str::to_owned).into(),
            users,
        };
        // The file does not exist until an archive is pushed.
        let recorded_hosts = std::fs::read_to_string(registry.hosts_file()).unwrap_or_default();
        registry.hosts.extend(recorded_hosts.lines().map(str::to_owned));
        registry.switch_on()?;
        Ok(registry)
    }

    /// Returns the registry's address on the host.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the registry's CA certificate in PEM.
    #[must_use]
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Returns the machine config `registries` section that points to this registry.
    #[must_use]
    pub fn mirrors(&self) -> Vec<document::Registry> {
        let mirror = document::Mirror {
            url: format!("https://{}:{GATEWAY_PORT}", self.gateway),
            ca: Some(self.ca_pem.clone()),
            ..document::Mirror::default()
        };
        let registry = |host: &String| document::Registry {
            host: host.clone(),
            mirrors: vec![mirror.clone()],
            ..document::Registry::default()
        };
        self.hosts.iter().map(registry).collect()
    }

    /// Kills the registry, so that its port refuses connections.
    pub fn switch_off(&mut self) {
        self.process = None;
    }

    /// Restarts the registry with the same port and data.
    pub fn switch_on(&mut self) -> anyhow::Result<()> {
        let program = packages::REGISTRY.unpack(&self.cache)?;
        let config = self.own_file("yml");
        std::fs::write(&config, self.configuration())?;
        let log_path = self.own_file("log");
        let mut command = Command::new(debian::resolve(&program, "usr/bin/docker-registry")?);
        command
            .arg("serve")
            .arg(&config)
            .env("OTEL_TRACES_EXPORTER", "none")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(&log_path)?);
        let mut process = Child::spawn(command)?;
        let https = HttpsClient::new(self.address, "127.0.0.1", &self.ca_pem)?;
        let deadline = Instant::now() + START_DEADLINE;
        let ready_status = if self.users.is_some() { 401 } else { 200 };
        while !https.get("/v2/").is_ok_and(|response| response.status == ready_status) {
            if process.wait_for(Duration::from_millis(20))?.is_some() || Instant::now() > deadline {
                let log = std::fs::read_to_string(&log_path).unwrap_or_default();
                bail!("the local registry failed to start: {}", log.trim());
            }
        }
        self.process = Some(process);
        Ok(())
    }

    /// Returns a per-instance file path. Several instances may share the data on different ports.
    fn own_file(&self, extension: &str) -> PathBuf {
        self.folder.join(format!("{}.{extension}", self.address.port()))
    }

    fn configuration(&self) -> String {
        let path = |name: &str| self.folder.join(name).display().to_string();
        // JSON is valid YAML and quotes paths correctly.
        let mut configuration = serde_json::json!({
            "version": 0.1,
            "log": { "level": "warn" },
            "storage": { "filesystem": { "rootdirectory": path("data") } },
            "http": {
                "addr": self.address.to_string(),
                "tls": { "certificate": path("registry.crt"), "key": path("registry.key") },
            },
        });
        if let Some(users) = &self.users {
            configuration["auth"] =
                serde_json::json!({"htpasswd": {"realm": "rig", "path": users}});
        }
        configuration.to_string()
    }

    /// Pushes an image, overwriting its tags.
    pub fn push(&self, image: &content::Image) -> anyhow::Result<()> {
        self.push_layout(image, |layout| image.write_layout(layout))
    }

    /// Pushes a multi-architecture image under the name and tags of its first entry.
    pub fn push_index(&self, images: &[content::Image]) -> anyhow::Result<()> {
        let first = images.first().context("an image index needs an entry")?;
        self.push_layout(first, |layout| content::write_index(images, layout))
    }

    fn push_layout(
        &self,
        content::Image { name, tags, .. }: &content::Image,
        write: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let layouts = self.cache.join("images");
        // Other registry instances share both the data directory and the cached layouts.
        let _lock = (debian::lock_directory(&self.folder)?, debian::lock_directory(&layouts)?);
        let layout = layouts.join(name);
        write(&layout)?;
        let source = format!("oci:{}:{}", layout.display(), content::LAYOUT_TAG);
        tags.iter().try_for_each(|tag| self.copy(&["--all"], &source, name, tag))
    }

    /// Pushes the images of an archive. Machine configs written afterwards mirror the registries in the image names.
    pub fn push_archive(
        &mut self,
        file: &Path,
        report: &mut dyn FnMut(String) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let _lock = debian::lock_directory(&self.folder)?;
        let images = archive::images(file)?;
        let count = images.len();
        for (number, archive::ArchivedImage { source, name }) in (1..).zip(images) {
            report(format!(
                "importing image {number} of {count}: {}:{}",
                name.repository, name.tag
            ))?;
            self.copy(&[], &source, &name.repository, &name.tag)?;
            self.hosts.insert(name.host);
        }
        let hosts: Vec<&str> = self.hosts.iter().map(String::as_str).collect();
        let file = self.hosts_file();
        std::fs::write(&file, hosts.join("\n")).with_context(|| file.display().to_string())
    }

    /// The file that records the mirrored registries for later instances.
    fn hosts_file(&self) -> PathBuf {
        self.folder.join("hosts")
    }

    /// Pushes `source`, which is a skopeo image reference.
    fn copy(
        &self,
        options: &[&str],
        source: &str,
        repository: &str,
        tag: &str,
    ) -> anyhow::Result<()> {
        let mut copy = Command::new("skopeo");
        copy.args(["--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false"])
            // Otherwise skopeo reads the logins in /run/containers, which only root may enter once root has used it.
            .arg("--dest-no-creds")
            .args(options)
            .arg(source)
            .arg(format!("docker://{}/{repository}:{tag}", self.address));
        debian::run(copy).with_context(|| format!("push {repository}:{tag}")).map(drop)
    }

    /// Returns a repository's blob files by digest, so that tests can corrupt them.
    pub fn blobs(&self, repository: &str) -> anyhow::Result<BTreeMap<String, PathBuf>> {
        let root = self.folder.join("data/docker/registry/v2");
        let links = root.join("repositories").join(repository).join("_layers/sha256");
        let mut blobs = BTreeMap::new();
        for entry in std::fs::read_dir(&links).with_context(|| links.display().to_string())? {
            let digits = entry?.file_name().to_string_lossy().into_owned();
            let start = digits.get(..2).context("the blob digest is too short")?;
            let file = root.join("blobs/sha256").join(start).join(&digits).join("data");
            blobs.insert(format!("sha256:{digits}"), file);
        }
        Ok(blobs)
    }

    fn push_default_images(&self) -> anyhow::Result<()> {
        for image in content::images(&self.cache)? {
            let marker = self.folder.join(format!("{}.loaded", image.name.replace('/', "_")));
            if marker.exists() {
                continue;
            }
            self.push(&image)?;
            std::fs::write(marker, "")?;
        }
        Ok(())
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.process = None;
        for extension in ["yml", "log"] {
            let _ = std::fs::remove_file(self.own_file(extension));
        }
    }
}

/// Returns the registry CA in PEM. The CA, serving certificate and key are generated once per directory.
pub(crate) fn authority(folder: &Path, gateway: Ipv4Addr) -> anyhow::Result<String> {
    let _lock = debian::lock_directory(folder)?;
    let authority_file = folder.join("ca.crt");
    if let Ok(pem) = std::fs::read_to_string(&authority_file) {
        return Ok(pem);
    }
    let authority_key = KeyPair::generate()?;
    let mut authority = CertificateParams::new(Vec::new())?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(rcgen::DnType::CommonName, "Podium rig registry CA");
    authority.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
    let authority_pem = authority.self_signed(&authority_key)?.pem();
    let key = KeyPair::generate()?;
    let mut certificate = CertificateParams::new(Vec::new())?;
    certificate.distinguished_name.push(rcgen::DnType::CommonName, "Podium rig registry");
    certificate.use_authority_key_identifier_extension = true;
    certificate.subject_alt_names =
        [gateway, Ipv4Addr::LOCALHOST].map(|address| SanType::IpAddress(address.into())).into();
    let certificate = certificate.signed_by(&key, &Issuer::new(authority, &authority_key))?;
    std::fs::write(folder.join("registry.key"), key.serialize_pem())?;
    std::fs::write(folder.join("registry.crt"), certificate.pem())?;
    // Written last, because this file marks the others as complete.
    std::fs::write(&authority_file, &authority_pem)?;
    Ok(authority_pem)
}
