//! Cluster credentials on the administrator's host: the cluster token and the admin key.
//!
//! The machine config contains the token and only the public half of the admin key. Machines never generate these
//! credentials and offer no way to recover them.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use podium_init::config::document;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PublicKeyData as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

/// Twice the 128 bits that the machine config requires.
const TOKEN_BYTES: usize = 32;
const NEXT_TOKEN: &str = "token.next";

/// The files of [`Credentials`].
pub const FILES: [&str; 3] = ["token", "admin.crt", "admin.key"];

/// A cluster's credentials, stored in one directory as `token`, `admin.key` and `admin.crt` with mode 0600.
#[derive(Clone, Debug)]
pub struct Credentials {
    folder: PathBuf,
    token: Vec<u8>,
}

impl Credentials {
    /// Generates credentials in `folder`. Fails instead of overwriting existing ones.
    pub fn create(folder: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
        let credentials = Self { folder: folder.to_owned(), token: random_bytes()? };
        if credentials.key_file().exists() {
            bail!(
                "{} exists: a cluster's key is never overwritten",
                credentials.key_file().display()
            );
        }
        let key = KeyPair::generate().context("generate the admin key")?;
        let certificate = self_sign(&key).context("generate the admin certificate")?;
        write_secret_file(
            &credentials.token_file(),
            URL_SAFE_NO_PAD.encode(&credentials.token).as_bytes(),
        )?;
        write_secret_file(&credentials.certificate_file(), certificate.as_bytes())?;
        // Written last, because the key file marks the credentials as complete.
        write_secret_file(&credentials.key_file(), key.serialize_pem().as_bytes())?;
        Ok(credentials)
    }

    /// Loads the credentials in `folder`. Fails if a file is missing.
    pub fn open(folder: &Path) -> anyhow::Result<Self> {
        let mut credentials = Self { folder: folder.to_owned(), token: Vec::new() };
        credentials.token = read_token(&credentials.token_file())?;
        for path in [credentials.key_file(), credentials.certificate_file()] {
            std::fs::metadata(&path).with_context(|| path.display().to_string())?;
        }
        Ok(credentials)
    }

    /// Loads the credentials in `folder`, or generates them if there are none.
    pub fn open_or_create(folder: &Path) -> anyhow::Result<Self> {
        let exists = Self { folder: folder.to_owned(), token: Vec::new() }.key_file().exists();
        if exists { Self::open(folder) } else { Self::create(folder) }
    }

    #[must_use]
    pub fn token(&self) -> &[u8] {
        &self.token
    }

    /// PEM of the administrator's private key.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn key_pem(&self) -> anyhow::Result<String> {
        read(&self.key_file())
    }

    /// Returns the self-signed admin certificate in PEM.
    pub fn certificate_pem(&self) -> anyhow::Result<String> {
        let key = KeyPair::from_pem(&self.key_pem()?).context("read the administrator's key")?;
        let pem = read(&self.certificate_file())?;
        let public_key = key.subject_public_key_info();
        let der = CertificateDer::from_pem_slice(pem.as_bytes())?;
        // The certificate belongs to the previous key if a rotation was interrupted between the two files.
        let matches_key = der.windows(public_key.len()).any(|bytes| bytes == public_key);
        if matches_key { Ok(pem) } else { self_sign(&key) }
    }

    /// Replaces the admin key, including in the directory's machine configs, and returns the changed files. The
    /// previous key is kept as `admin.key.old`, for machines that roll back to a version that only accepts the key in
    /// its config. Earlier ones become `admin.key.old.N`, because the original of a restored cluster may still need
    /// them. The key file stays intact if a write fails.
    pub fn replace_key(&self, new: &NewKey) -> anyhow::Result<Vec<PathBuf>> {
        let old_key_pem = self.key_pem()?;
        let old_public_key = encode_public_key(&old_key_pem)?;
        let new_public_key = encode_public_key(&new.key_pem)?;
        let old_key_file = self.folder.join("admin.key.old");
        if old_key_file.exists() {
            let mut paths =
                (1..).map(|number| old_key_file.with_added_extension(format!("{number}")));
            let free_path = paths.find(|path| !path.exists()).context("no free name")?;
            std::fs::rename(&old_key_file, &free_path)
                .with_context(|| free_path.display().to_string())?;
        }
        let mut files = vec![
            (old_key_file, old_key_pem),
            (self.key_file(), new.key_pem.clone()),
            (self.certificate_file(), new.administrator_pem()?),
        ];
        files.extend(self.edit_configs(|config| config.replace(&old_public_key, &new_public_key))?);
        self.replace_files(files)
    }

    /// Returns the token that machines are being changed to, if any.
    pub fn read_next_token(&self) -> anyhow::Result<Option<Vec<u8>>> {
        let path = self.folder.join(NEXT_TOKEN);
        path.exists().then(|| read_token(&path)).transpose()
    }

    /// Saves a token before any machine gets it.
    pub fn save_next_token(&self, token: &str) -> anyhow::Result<()> {
        self.replace_files(vec![(self.folder.join(NEXT_TOKEN), token.to_owned())]).map(drop)
    }

    /// Replaces the cluster token, and both tokens in the directory's machine configs.
    pub fn replace_tokens(&self, token: &str, voter_token: &str) -> anyhow::Result<()> {
        let previous = URL_SAFE_NO_PAD.encode(&self.token);
        let mut files = self.edit_configs(|config| {
            let edited = config.replace(&previous, token);
            // Other YAML files, and the configs of other clusters, have no voter token to replace.
            if edited != config
                && let Ok(document) = document::Document::from_yaml(config)
                && let Some(previous_voter_token) = document.cluster.voter_token
                && !previous_voter_token.is_empty()
            {
                return edited.replace(&previous_voter_token, voter_token);
            }
            edited
        })?;
        files.push((self.token_file(), token.to_owned()));
        self.replace_files(files)?;
        std::fs::remove_file(self.folder.join(NEXT_TOKEN)).context(NEXT_TOKEN)
    }

    /// Returns the directory's YAML files that `edit` changes, with their new contents.
    fn edit_configs(
        &self,
        edit: impl Fn(&str) -> String,
    ) -> anyhow::Result<Vec<(PathBuf, String)>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "yaml")
                && let Ok(config) = read(&path)
            {
                let edited = edit(&config);
                if edited != config {
                    files.push((path, edited));
                }
            }
        }
        files.sort();
        Ok(files)
    }

    /// Replaces each file atomically, in order, and returns their paths.
    fn replace_files(&self, files: Vec<(PathBuf, String)>) -> anyhow::Result<Vec<PathBuf>> {
        for (path, text) in &files {
            let temporary = path.with_added_extension("new");
            write_secret_file(&temporary, text.as_bytes())?;
            std::fs::rename(&temporary, path).with_context(|| path.display().to_string())?;
        }
        std::fs::File::open(&self.folder)?.sync_all()?;
        Ok(files.into_iter().map(|(path, _)| path).collect())
    }

    /// Builds the machine config that all machines share. `expect` is the number of machines that bootstrap the
    /// cluster.
    pub fn machine_config(&self, name: &str, expect: u32) -> anyhow::Result<document::Document> {
        let key = KeyPair::from_pem(&self.key_pem()?).context("read the administrator's key")?;
        Ok(document::Document {
            api_version: podium_init::config::API_VERSION.to_owned(),
            kind: podium_init::config::KIND.to_owned(),
            cluster: document::Cluster {
                name: name.to_owned(),
                token: URL_SAFE_NO_PAD.encode(&self.token),
                admin_key: STANDARD.encode(key.subject_public_key_info()),
                expect: Some(expect),
                ..document::Cluster::default()
            },
            ..document::Document::default()
        })
    }

    fn key_file(&self) -> PathBuf {
        self.folder.join("admin.key")
    }

    fn certificate_file(&self) -> PathBuf {
        self.folder.join("admin.crt")
    }

    fn token_file(&self) -> PathBuf {
        self.folder.join("token")
    }
}

/// A new user key and its certificate signing request (CSR).
#[derive(Debug)]
pub struct NewKey {
    /// The private key, in PEM.
    pub key_pem: String,
    /// A PKCS#10 request (RFC 2986) in DER, signed with the key. The cluster sets the subject.
    pub request: Vec<u8>,
}

impl NewKey {
    /// Generates a key and its CSR.
    pub fn make() -> anyhow::Result<Self> {
        let key = KeyPair::generate().context("generate a key")?;
        let request = CertificateParams::default().serialize_request(&key)?;
        Ok(Self { key_pem: key.serialize_pem(), request: request.der().to_vec() })
    }

    /// Returns a self-signed admin certificate for this key, in PEM.
    pub fn administrator_pem(&self) -> anyhow::Result<String> {
        self_sign(&KeyPair::from_pem(&self.key_pem)?)
    }
}

/// Returns the fingerprint by which the cluster lists an admin key, or `None` if this is not a supported private key.
#[must_use]
pub fn compute_fingerprint(key_pem: &str) -> Option<String> {
    let public = KeyPair::from_pem(key_pem).ok()?.subject_public_key_info();
    Some(hex::encode(podium_init::sealing::sha256(&[&public])))
}

/// Returns a private key's public key in base64, as in a machine config.
fn encode_public_key(key_pem: &str) -> anyhow::Result<String> {
    Ok(STANDARD.encode(KeyPair::from_pem(key_pem)?.subject_public_key_info()))
}

/// Reads a base64url token. Like a machine config, accepts padding and surrounding whitespace.
fn read_token(path: &Path) -> anyhow::Result<Vec<u8>> {
    let text = read(path)?;
    let unpadded = text.trim_start_matches('\u{feff}').trim().trim_end_matches('=');
    URL_SAFE_NO_PAD.decode(unpadded).with_context(|| path.display().to_string())
}

fn random_bytes() -> anyhow::Result<Vec<u8>> {
    let mut bytes = vec![0; TOKEN_BYTES];
    getrandom::fill(&mut bytes).context("read random bytes")?;
    Ok(bytes)
}

/// The certificate only carries the key through TLS. The cluster pins the key and ignores the validity period.
fn self_sign(key: &KeyPair) -> anyhow::Result<String> {
    let mut parameters = CertificateParams::new(Vec::new())?;
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, "admin");
    name.push(DnType::OrganizationName, "system:masters");
    parameters.distinguished_name = name;
    parameters.not_before = rcgen::date_time_ymd(1970, 1, 1);
    parameters.not_after = rcgen::date_time_ymd(9999, 12, 31);
    Ok(parameters.self_signed(key)?.pem())
}

fn read(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| path.display().to_string())
}

fn write_secret_file(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let written = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
    written.with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn credentials_persist_and_are_never_overwritten() {
        let folder = tempfile::tempdir().expect("a folder");
        let made = Credentials::create(folder.path()).expect("create");
        let opened = Credentials::open(folder.path()).expect("open");
        assert_eq!(made.token(), opened.token());
        let error = Credentials::create(folder.path()).expect_err("a second creation");
        assert!(error.to_string().contains("never overwritten"), "{error}");
    }

    #[test]
    fn key_rotation_updates_configs_and_survives_interruption() {
        let folder = tempfile::tempdir().expect("a folder");
        let credentials = Credentials::create(folder.path()).expect("create");
        let config =
            || credentials.machine_config("demo", 1).expect("a config").to_yaml().expect("YAML");
        let (file, before) = (folder.path().join("machine.yaml"), config());
        let old = credentials.certificate_pem().expect("a certificate");
        std::fs::write(&file, &before).expect("written");
        credentials.replace_key(&NewKey::make().expect("a key")).expect("replaced");
        assert!(config() != before && config() == read(&file).expect("a config"));
        std::fs::write(credentials.certificate_file(), &old).expect("written");
        assert_ne!(credentials.certificate_pem().expect("a certificate"), old);
    }

    #[test]
    fn key_rotations_keep_every_previous_key() {
        let folder = tempfile::tempdir().expect("a folder");
        let credentials = Credentials::create(folder.path()).expect("create");
        let names = ["admin.key.old.1", "admin.key.old.2", "admin.key.old"];
        let previous_keys = names.map(|_| {
            let previous = credentials.key_pem().expect("a key");
            credentials.replace_key(&NewKey::make().expect("a key")).expect("replaced");
            previous
        });
        assert_eq!(names.map(|name| read(&folder.path().join(name)).expect(name)), previous_keys);
    }

    #[test]
    fn credential_files_are_owner_readable_only() {
        let folder = tempfile::tempdir().expect("a folder");
        Credentials::create(folder.path()).expect("create");
        for name in ["token", "admin.key", "admin.crt"] {
            let mode =
                std::fs::metadata(folder.path().join(name)).expect(name).permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
    }

    #[test]
    fn machine_config_is_valid_and_has_no_private_key() {
        let folder = tempfile::tempdir().expect("a folder");
        let credentials = Credentials::create(folder.path()).expect("create");
        let yaml =
            credentials.machine_config("demo", 1).expect("a config").to_yaml().expect("YAML");
        let decoded = podium_init::config::decode(&yaml).expect("a config that machines take");
        assert_eq!(decoded.cluster.token.as_bytes(), credentials.token());
        assert!(!yaml.contains("PRIVATE KEY"));
    }
}
