//! `podium image load IMAGE`: pulls an image into an archive on this host, with the credentials of `docker login` or
//! `podman login`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use podium_images::{Config, Credential, Platform, Reference};
use serde::Deserialize;

use crate::connect::api::decode;
use crate::progress;

/// The key under which Docker stores the login for Docker Hub.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";
const ARCHIVE_EXTENSIONS: [&str; 6] = [".tar", ".tgz", ".gz", ".xz", ".zst", ".oci"];

/// The image that an argument names. An existing path wins, and a mistyped path is not sent to a registry.
pub(super) fn reference(argument: &Path) -> Option<Reference> {
    let text = argument.to_str()?;
    let is_path = argument.symlink_metadata().is_ok()
        || text.starts_with(['.', '/', '-'])
        || ARCHIVE_EXTENSIONS.iter().any(|extension| text.ends_with(extension))
        || (!text.contains(':') && argument.parent().is_some_and(Path::is_dir));
    if is_path { None } else { text.parse().ok() }
}

/// Pulls one architecture of the image into an unlinked temporary file.
pub(super) fn archive(reference: &Reference, architecture: &str) -> anyhow::Result<File> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("image.tar");
    let platform = Platform { architecture: architecture.to_owned(), ..Platform::host() };
    let config = Config::default();
    let credentials = credentials(reference);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(podium_images::save(&config, reference, &platform, &credentials, &path))?;
    Ok(File::open(path)?)
}

/// Returns the user's credentials for an image's registry: first those of Docker credential helpers, then those in the
/// config files.
pub(crate) fn credentials(reference: &Reference) -> Vec<Credential> {
    let configs: Vec<_> =
        config_files().filter_map(|file| std::fs::read_to_string(file).ok()).collect();
    let server = if reference.host() == "docker.io" { DOCKER_HUB } else { reference.host() };
    let mut credentials = Vec::new();
    for program in configs.iter().filter_map(|config| find_helper(config, server)) {
        match run_helper(Command::new(&program), server) {
            Ok(credential) => credentials.extend(credential),
            // A locked keyring must not block the pull of a public image.
            Err(error) => progress::note(format!("ignoring {program}: {error:#}")),
        }
    }
    credentials.extend(podium_images::credentials_for(&configs, reference));
    credentials
}

fn config_files() -> impl Iterator<Item = PathBuf> {
    let path = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let docker = path("DOCKER_CONFIG").or_else(|| Some(path("HOME")?.join(".docker")));
    let podman = path("REGISTRY_AUTH_FILE")
        .or_else(|| Some(path("XDG_RUNTIME_DIR")?.join("containers/auth.json")));
    docker.map(|directory| directory.join("config.json")).into_iter().chain(podman)
}

/// The fields of a Docker config that select credential helpers.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct HelperConfig {
    cred_helpers: BTreeMap<String, String>,
    creds_store: String,
}

/// The output of a credential helper.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HelperLogin {
    username: String,
    secret: String,
}

/// The credential helper that a Docker config selects for `server`.
fn find_helper(config: &str, server: &str) -> Option<String> {
    let config: HelperConfig = decode(&serde_json::from_str(config).ok()?).ok()?;
    let name = config.cred_helpers.get(server).unwrap_or(&config.creds_store);
    (!name.is_empty()).then(|| format!("docker-credential-{name}"))
}

/// Asks a Docker credential helper for the login to `server`. Returns `None` if it has none.
fn run_helper(mut helper: Command, server: &str) -> anyhow::Result<Option<Credential>> {
    let mut child = helper.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    // A helper that exits without reading is judged by its output.
    let _ = child.stdin.take().map(|mut input| input.write_all(server.as_bytes()));
    let output = child.wait_with_output()?;
    if output.stdout.starts_with(b"credentials not found") {
        return Ok(None);
    }
    ensure!(output.status.success(), "{}", output.status);
    let login = serde_json::from_slice(&output.stdout).context("its output is not JSON")?;
    // Other JSON counts as no login. A decoding error could quote the secret.
    let HelperLogin { username, secret } = decode(&login).unwrap_or_default();
    let is_complete = !username.is_empty() && !secret.is_empty();
    Ok(is_complete.then_some(Credential { username, password: secret }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_not_taken_for_image_names() {
        for path in ["-", "src", "src/missing", "./nginx", "/missing", "web.tar", "out/web.tar.gz"]
        {
            assert_eq!(reference(Path::new(path)), None, "{path}");
        }
        for name in ["nginx", "nginx:1.27", "src/web:1", "ghcr.io/a/b", "localhost:5000/web"] {
            assert!(reference(Path::new(name)).is_some(), "{name}");
        }
    }

    #[test]
    fn per_registry_helper_overrides_the_default_store() {
        let config = r#"{"credsStore": "pass", "credHelpers": {"gcr.io": "gcloud", "a.test": ""}}"#;
        assert_eq!(find_helper(config, "gcr.io").as_deref(), Some("docker-credential-gcloud"));
        assert_eq!(find_helper(config, DOCKER_HUB).as_deref(), Some("docker-credential-pass"));
        assert_eq!(find_helper(config, "a.test"), None);
    }

    #[test]
    fn helper_gets_the_server_and_returns_a_login_or_none() -> anyhow::Result<()> {
        let run = |script| {
            let mut shell = Command::new("sh");
            shell.args(["-c", script]);
            run_helper(shell, "a.test")
        };
        let login = run(r#"printf '{"Username": "%s", "Secret": "%s"}' "$0" "$(cat)""#)?
            .context("a login")?;
        assert_eq!([login.username, login.password], ["get", "a.test"]);
        assert_eq!(run("echo credentials not found in native keychain; exit 1")?, None);
        assert!(run("exit 1").is_err());
        Ok(())
    }
}
