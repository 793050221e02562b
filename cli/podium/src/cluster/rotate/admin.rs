//! `podium key rotate admin`: replaces the admin key.
//!
//! It registers the new key, tests it, writes it wherever the old key is stored, and then uses it to revoke all others.
//! Both keys are valid until the last step, so an interruption never locks the user out, and a second run completes the
//! rotation.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use podium_client::credentials::NewKey;
use podium_client::exit::ExitReason;
use podium_client::kubeconfig::{self, Context};
use serde_json::json;

use super::files::{CredentialFiles, is_admin_key};
use super::key_status::KeyStatus;
use super::propagation::{self, Scope};
use super::{PATH, POLL_INTERVAL, read_keys, send_command};
use crate::connect::{Api, ClusterArgs};
use crate::kubeconfig_merge::{self, stored_key};
use crate::{output, progress, secret};

/// Time for a new key to propagate to the other voters.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Options of `podium key rotate admin`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Write a new kubeconfig to this file. Required if the old key is lost and you authenticate as another cluster-admin.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The copies of the admin key on this computer after a rotation.
pub(super) struct KeyCopies {
    /// The files that were written.
    updated: Vec<PathBuf>,
    /// The kubeconfigs that still have a revoked key.
    stale: Vec<PathBuf>,
    /// Whether a credentials directory has the new key.
    has_directory: bool,
}

impl KeyCopies {
    /// Says where the new key is, and which copies are stale.
    pub(super) fn describe(&self) -> String {
        let list = |files: &[PathBuf]| -> String {
            files.iter().map(|file| format!("  {}\n", file.display())).collect()
        };
        let mut text = format!("Updated for the new admin key:\n{}", list(&self.updated));
        if !self.stale.is_empty() {
            text += &format!("Stale, with a revoked key:\n{}", list(&self.stale));
        }
        if !self.has_directory {
            text += "No credentials directory was found here, so the cluster's admin.key is stale, and the only valid key is \
                     in the updated files. To update admin.key, rotate again in the directory where you created the cluster.\n";
        }
        text + "Any other copy of an old key is stale too, so save the updated files again where you keep them for a restore.\n"
    }
}

/// Rotates the admin key, waits until all voters reject the old one, and prints the files that have the new one.
pub(super) fn run(dir: &Path, Options { out, cluster }: &Options) -> anyhow::Result<()> {
    let (files, api) = CredentialFiles::lock(dir, cluster)?;
    let (api, copies) = replace_key(&api, &files, out.as_deref())?;
    let mut keys = propagation::confirm(&api, Scope::Voters)
        .inspect_err(|_| progress::note(copies.describe()))?;
    keys.document["files"] = json!(copies.updated);
    keys.document["staleFiles"] = json!(copies.stale);
    output::print_result(
        &keys.document,
        format!(
            "The admin key was rotated. The old key is revoked and its connections are closed. Running machines need no \
             new config.\n{}If the machine configs were lost with the key, they can still add machines: run `podium key \
             rotate cluster-token`.\n",
            copies.describe()
        ),
    )
}

/// Registers, tests and saves a new admin key, and then revokes the others. Returns a client with the new key, and the
/// copies of the key.
pub(super) fn replace_key(
    api: &Api,
    files: &CredentialFiles,
    out: Option<&Path>,
) -> anyhow::Result<(Api, KeyCopies)> {
    let has_old_key = read_keys(api)?.by_administrator_key;
    if !has_old_key && out.is_none() {
        return Err(ExitReason::Usage.because(
            "the current admin key is not in your kubeconfig: pass --out to choose a file for the new key",
        ));
    }
    if let Some(file) = out.filter(|file| file.exists()) {
        anyhow::bail!("--out: {} exists: choose another file", file.display());
    }
    let key = NewKey::make()?;
    let command = format!("administrator?request={}", URL_SAFE_NO_PAD.encode(&key.request));
    let keys = KeyStatus::decode(send_command(api, &command)?)?;
    let old = api.context();
    let new =
        Context { user: kubeconfig::user(&key.administrator_pem()?, &key.key_pem), ..old.clone() };
    let new_api = Api::new(new.clone())?;
    let is_accepted =
        || new_api.read_as::<KeyStatus>(PATH).is_ok_and(|keys| keys.by_administrator_key);
    progress::until(PROPAGATION_TIMEOUT, POLL_INTERVAL, || Ok(is_accepted().then_some(())))?
        .context("the new key failed to authenticate; the old key remains valid")?;
    let mut updated = Vec::new();
    if let Some(file) = out {
        secret::write(file, &format!("{:#}", new.document(&new.name, "admin")))?;
        updated.push(file.to_owned());
    }
    let directories = files.open_credentials(api, &keys);
    for credentials in &directories {
        updated.extend(credentials.replace_key(&key)?);
    }
    if has_old_key {
        // An interrupted rotation leaves different valid keys in the files.
        let own_key = kubeconfig::pem(&old.user, "client-key")?;
        let is_replaced = |pem: &str| own_key.as_deref() == Some(pem) || is_admin_key(&keys, pem);
        updated.extend(kubeconfig_merge::follow_keys(&files.kubeconfigs, old, &new, &is_replaced)?);
    }
    anyhow::ensure!(
        !updated.is_empty(),
        "the new key was not saved to any file, so the old key remains valid: pass --out"
    );
    let mut kubeconfigs = files.kubeconfigs.clone();
    kubeconfigs.extend(kubeconfig::named_files());
    kubeconfigs.extend(kubeconfig::home_file());
    let stale = stored_key::list_stale_files(&kubeconfigs, &new);
    let copies = KeyCopies { updated, stale, has_directory: !directories.is_empty() };
    send_command(&new_api, "revocation")
        .inspect_err(|_| progress::note(copies.describe()))
        .context("cannot revoke the old key, which may still be valid: run this command again")?;
    Ok((new_api, copies))
}
